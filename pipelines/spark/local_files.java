// See local_files.py, which replaces USUAL. Janino compiles this, so it has no generics.
package org.apache.hadoop.fs;

import java.io.IOException;
import java.net.URI;
import java.net.URISyntaxException;
import java.nio.file.Files;
import java.nio.file.LinkOption;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.local.LocalConfigKeys;
import org.apache.hadoop.fs.permission.FsPermission;

public class RawLocalFileSystemInJava extends RawLocalFileSystem {
    // The setuid and setgid bits, which chmod leaves on a folder.
    private static final int SET_IDS = 06000;

    public void setPermission(Path path, FsPermission permission) throws IOException {
        java.nio.file.Path file = pathToFile(path).toPath();
        LinkOption[] following = new LinkOption[0];
        int mode = permission.toShort();
        if (Files.isDirectory(file, following)) {
            mode |= ((Integer) Files.getAttribute(file, "unix:mode", following)).intValue() & SET_IDS;
        }
        Files.setAttribute(file, "unix:mode", Integer.valueOf(mode), following);
    }

    public FileStatus getFileLinkStatus(Path path) throws IOException {
        return Files.isSymbolicLink(pathToFile(path).toPath()) ? super.getFileLinkStatus(path) : getFileStatus(path);
    }
}

public class LocalFileSystemInJava extends USUAL {
    public LocalFileSystemInJava() {
        fs = new RawLocalFileSystemInJava();
    }
}

/** As Hadoop's RawLocalFs, which takes no other file system. */
public class RawLocalFsInJava extends DelegateToFileSystem {
    public RawLocalFsInJava(Configuration conf) throws IOException, URISyntaxException {
        super(FsConstants.LOCAL_FS_URI, new RawLocalFileSystemInJava(), conf, "file", false);
    }

    public int getUriDefaultPort() {
        return -1;
    }

    public FsServerDefaults getServerDefaults(Path path) throws IOException {
        return LocalConfigKeys.getServerDefaults();
    }

    public FsServerDefaults getServerDefaults() throws IOException {
        return LocalConfigKeys.getServerDefaults();
    }

    public boolean isValidName(String name) {
        return true;
    }
}

/** LocalFs takes no other file system either. Unlike with it, CheckpointFileManager.isLocal is false, which Spark 4.3 does not use. */
public class LocalFsInJava extends ChecksumFs {
    public LocalFsInJava(URI uri, Configuration conf) throws IOException, URISyntaxException {
        super(new RawLocalFsInJava(conf));
    }
}
