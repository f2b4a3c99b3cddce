import java.io.BufferedOutputStream;
import java.io.File;
import java.io.FileNotFoundException;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.URI;
import java.net.URISyntaxException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.util.*;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BiFunction;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.*;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.permission.FsPermission;
import org.apache.hadoop.util.Progressable;
import org.apache.hadoop.util.ReflectionUtils;

/**
 * What all sandboxed file systems of a process share. See sandbox.py. Janino compiles this, so it has no generics.
 *
 * A key names a real location, in one spelling: /scheme/authority/path. The overlay has its file under that name.
 */
public class Sandbox {
    static final String DELTA_LOG = "/_delta_log", SINK_LOG = "/_spark_metadata";
    private static final Pattern LOG_ENTRY = Pattern.compile("(.*)(/_delta_log|/_spark_metadata)/\\.?([^/]*)");
    // A compacted file of Delta's log names its first version and its last.
    private static final Pattern VERSION = Pattern.compile("(?:\\d{20}\\.(?=\\d{20}\\.compacted))?(\\d+)(\\..*)?");
    private static final Pattern STAGED_COMMIT = Pattern.compile(".*/_delta_log/_(staged_)?commits(/.*)?");
    private static final Pattern SCHEMES = Pattern.compile("file|s3[an]?|hdfs|abfss?|wasbs?|gs|https?");

    private final String scratch;
    private final File overlay, journal, sharedPins;
    private final Map pins = new ConcurrentHashMap(), pinnedTimes = new ConcurrentHashMap();
    // By the key of each table that was read, its real file system.
    private final Map realSystems = new ConcurrentHashMap();
    private final Set deleted = ConcurrentHashMap.newKeySet();
    private final Set written = ConcurrentHashMap.newKeySet();
    private final Map opened = new ConcurrentHashMap();
    private volatile boolean showsDeletedData = false;

    public Sandbox(String scratch, String side, String sharedPins) throws Exception {
        this.scratch = key(new Path("file", null, scratch));
        this.overlay = new File(side, "files");
        this.journal = new File(side, "deleted");
        this.sharedPins = new File(sharedPins);
        if (journal.exists()) deleted.addAll(Files.readAllLines(journal.toPath()));
        SandboxHooks.FileSystem = new FileSystems(this);
        SandboxHooks.AbstractFileSystem = new Contexts(this);
    }

    // What Python calls.

    public void pin(String url, long version) throws IOException {
        pins.put(key(new Path(url)), Long.valueOf(version));
    }

    public void pinAtTime(String url, long timeMs) throws IOException {
        pinnedTimes.put(key(new Path(url)), Long.valueOf(timeMs));
    }

    public String localPath(String url) throws IOException {
        return fileOf(key(new Path(url))).getPath();
    }

    public String takeWritten() {
        List taken = new ArrayList(written);
        written.removeAll(taken);
        return String.join("\n", taken);
    }

    /** The real files and folders that have been deleted, except for those within a table, as after VACUUM. */
    public String deletions() {
        List found = new ArrayList();
        for (Object each : deleted) {
            String key = (String) each;
            if (key.endsWith(DELTA_LOG) || !isInTable(key)) found.add(key);
        }
        return String.join("\n", found);
    }

    /** Of the real files outside tables that were opened since the last call, those that are newer than this time. */
    public String takeOpenedAfter(long timeMs) {
        List found = new ArrayList();
        for (Object key : new ArrayList(opened.keySet())) {
            if (((Long) opened.remove(key)).longValue() > timeMs) found.add(key);
        }
        return String.join("\n", found);
    }

    public String hiddenDefinition(String url) throws IOException {
        String table = key(new Path(url)), found = "";
        FileSystem real = (FileSystem) realSystems.get(table);
        Long pin = (Long) pins.get(table);
        if (real == null || pin == null) return found;
        for (long version = pin.longValue() + 1; ; version++) {
            Path commit = new Path(url + DELTA_LOG, String.format("%020d.json", new Object[] {Long.valueOf(version)}));
            if (!real.exists(commit)) return found;
            FSDataInputStream stream = real.open(commit);
            try {
                for (String line : new String(stream.readAllBytes(), StandardCharsets.UTF_8).split("\n")) {
                    if (line.startsWith("{\"metaData\"")) found = line;
                }
            } finally {
                stream.close();
            }
        }
    }

    public void showDeletedData() {
        showsDeletedData = true;
    }

    // What the file systems call.

    static String key(Path qualified) throws IOException {
        URI uri = qualified.toUri();
        String scheme = uri.getScheme().toLowerCase(), path = uri.getPath();
        if (scheme.equals("file")) path = new File(path).getCanonicalPath();
        if ((path + "/").contains("/../") || path.contains("\n")) throw new IOException("not a valid path: " + path);
        scheme = scheme.replaceAll("^s3[an]$", "s3").replaceAll("^(abfs|wasb)s$", "$1");
        // A login has a colon. Azure's container@account has none.
        String authority = uri.getAuthority() == null ? "" : uri.getAuthority().replaceAll(".*:.*@", "");
        return "/" + scheme + "/" + (scheme.equals("file") ? "_" : authority) + path.replaceAll("/$", "");
    }

    boolean isScratch(String key) {
        return (key + "/").startsWith(scratch + "/");
    }

    File fileOf(String key) {
        return isScratch(key) ? new File(key.substring("/file/_".length())) : new File(overlay, key);
    }

    /** The local file to write for this location, whose folder then exists. */
    File writable(Path qualified) throws IOException {
        String key = key(qualified);
        // The commit would then go to the table's catalog.
        if (STAGED_COMMIT.matcher(key).matches()) throw new IOException("a preview cannot write a catalog-managed table");
        if (!isScratch(key)) written.add(qualified.toString());
        File file = fileOf(key);
        Files.createDirectories(file.getParentFile().toPath());
        return file;
    }

    /** Whether a real file or folder shows, if it exists. */
    boolean isVisible(String key, Path qualified, FileSystem real) throws IOException {
        if (isScratch(key)) return false;
        if (!showsDeletedData || key.contains(DELTA_LOG)) {
            for (String each = key; !each.isEmpty(); each = parentOf(each)) {
                if (deleted.contains(each)) return false;
            }
        }
        if (key.contains(DELTA_LOG)) realSystems.put(key.substring(0, key.indexOf(DELTA_LOG)), real);
        if (key.endsWith(DELTA_LOG) || key.endsWith(SINK_LOG)) return !isPinnedEmpty(parentOf(key));
        Matcher entry = LOG_ENTRY.matcher(key);
        if (!entry.matches()) return true;
        // It may name a checkpoint after the pinned version.
        if (entry.group(3).startsWith("_last_checkpoint")) return false;
        long version = versionOf(entry.group(3));
        return version < 0 || version <= pinOf(entry.group(1), qualified.getParent(), real);
    }

    /** Whether this is the folder of a table that did not exist at its restore point. */
    boolean isPinnedEmpty(String key) {
        Long pin = (Long) pins.get(key);
        return pin != null && pin.longValue() < 0;
    }

    synchronized void hide(String key) throws IOException {
        if (!deleted.add(key)) return;
        FileOutputStream stream = new FileOutputStream(journal, true);
        try {
            stream.write((key + "\n").getBytes(StandardCharsets.UTF_8));
        } finally {
            stream.close();
        }
    }

    void noteOpened(String key, long modifiedMs) {
        if (!isInTable(key)) opened.put(key, Long.valueOf(modifiedMs));
    }

    FileSystem newReal(URI uri, Configuration given) throws IOException {
        if (!SCHEMES.matcher(uri.getScheme().toLowerCase()).matches()) {
            throw new IOException("a preview cannot use a file system with the scheme " + uri.getScheme());
        }
        Configuration conf = new Configuration(given);
        // S3A would do that when it starts.
        conf.set("fs.s3a.multipart.purge", "false");
        conf.set("fs.s3a.bucket." + uri.getHost() + ".multipart.purge", "false");
        FileSystem real = isLocal(uri)
            ? (FileSystem) new RawLocalFileSystem()
            : (FileSystem) ReflectionUtils.newInstance(FileSystem.getFileSystemClass(uri.getScheme(), conf), conf);
        real.initialize(uri, conf);
        return real;
    }

    FileSystem newFileSystem(URI uri) {
        return isLocal(uri) ? (FileSystem) new LocalOverlay(this) : (FileSystem) new Overlay(this);
    }

    static boolean isLocal(URI uri) {
        return uri.getScheme().equalsIgnoreCase("file");
    }

    private static String parentOf(String key) {
        return key.substring(0, key.lastIndexOf('/'));
    }

    private static long versionOf(String name) {
        Matcher version = VERSION.matcher(name);
        return version.matches() ? Long.parseLong(version.group(1)) : -1L;
    }

    private boolean isInTable(String key) {
        for (String each = parentOf(key); !each.isEmpty(); each = parentOf(each)) {
            if (pins.containsKey(each)) return true;
        }
        return false;
    }

    /** A table without a pin gets its newest version, or that of its pinned time. The first process to ask decides for all. */
    private long pinOf(String table, Path log, FileSystem real) throws IOException {
        Long known = (Long) pins.get(table);
        if (known != null) return known.longValue();
        Long timeMs = (Long) pinnedTimes.get(table);
        String name = UUID.nameUUIDFromBytes(table.getBytes(StandardCharsets.UTF_8)).toString();
        java.nio.file.Path link = new File(sharedPins, name).toPath();
        if (!Files.isSymbolicLink(link)) {
            long newest = -1L;
            FileStatus[] entries = real.exists(log) ? real.listStatus(log) : new FileStatus[0];
            for (FileStatus each : entries) {
                if (timeMs == null || each.getModificationTime() <= timeMs.longValue()) {
                    newest = Math.max(newest, versionOf(each.getPath().getName()));
                }
            }
            try {
                Files.createSymbolicLink(link, new File(Long.toString(newest)).toPath());
            } catch (java.nio.file.FileAlreadyExistsException decided) {
                // The other process's version holds.
            }
        }
        long version = Long.parseLong(Files.readSymbolicLink(link).toString());
        if (version >= 0 || timeMs != null) pins.put(table, Long.valueOf(version));
        return version;
    }
}

/** Shows the overlay's files over the real ones. It calls only methods of the real file system that read. */
class Overlay extends FileSystem {
    private static final long BLOCK_BYTES = 32L << 20;
    private final Sandbox sandbox;
    private final RawLocalFileSystem disk = new RawLocalFileSystem();
    private FileSystem real;

    Overlay(Sandbox sandbox) {
        this.sandbox = sandbox;
    }

    public void initialize(URI name, Configuration conf) throws IOException {
        super.initialize(name, conf);
        setConf(conf);
        real = sandbox.newReal(name, conf);
        disk.initialize(URI.create("file:///"), conf);
    }

    public URI getUri() { return real.getUri(); }
    public String getScheme() { return real.getUri().getScheme(); }
    public Path getWorkingDirectory() { return real.getWorkingDirectory(); }
    public void setWorkingDirectory(Path path) { real.setWorkingDirectory(path); }
    public Path makeQualified(Path path) { return real.makeQualified(path); }
    protected void checkPath(Path path) { real.makeQualified(path); }
    public String getCanonicalServiceName() { return null; }

    public FileStatus getFileStatus(Path path) throws IOException {
        Path qualified = makeQualified(path);
        String key = Sandbox.key(qualified);
        File file = sandbox.fileOf(key);
        if (file.exists()) return statusOf(file, qualified);
        if (!sandbox.isVisible(key, qualified, real)) throw new FileNotFoundException(qualified + " does not exist");
        return copyOf(real.getFileStatus(qualified), qualified);
    }

    public FileStatus[] listStatus(Path path) throws IOException {
        FileStatus own = getFileStatus(path);
        if (own.isFile()) return new FileStatus[] {own};
        Path folder = own.getPath();
        String key = Sandbox.key(folder);
        Map found = new TreeMap();
        if (!sandbox.isPinnedEmpty(key) && isReal(folder)) {
            for (FileStatus each : real.listStatus(folder)) {
                String name = each.getPath().getName();
                Path child = childOf(folder, name);
                if (sandbox.isVisible(key + "/" + name, child, real)) found.put(name, copyOf(each, child));
            }
        }
        File[] files = sandbox.fileOf(key).listFiles();
        for (File each : files == null ? new File[0] : files) {
            found.put(each.getName(), statusOf(each, childOf(folder, each.getName())));
        }
        return (FileStatus[]) found.values().toArray(new FileStatus[0]);
    }

    public FSDataInputStream open(Path path, int bufferBytes) throws IOException {
        FileStatus status = getFileStatus(path);
        String key = Sandbox.key(status.getPath());
        File file = sandbox.fileOf(key);
        if (file.exists()) return disk.open(new Path(file.toURI()), bufferBytes);
        sandbox.noteOpened(key, status.getModificationTime());
        return real.open(status.getPath(), bufferBytes);
    }

    public FSDataOutputStream create(
        Path path, FsPermission mode, boolean overwrites, int bufferBytes, short copies, long blockBytes, Progressable progress
    ) throws IOException {
        if (!overwrites && exists(path)) throw new FileAlreadyExistsException(path + " already exists");
        return new FSDataOutputStream(new BufferedOutputStream(new FileOutputStream(writable(path))), null);
    }

    public FSDataOutputStream createNonRecursive(
        Path path, FsPermission mode, EnumSet flags, int bufferBytes, short copies, long blockBytes, Progressable progress
    ) throws IOException {
        return create(path, mode, flags.contains(CreateFlag.OVERWRITE), bufferBytes, copies, blockBytes, progress);
    }

    public FSDataOutputStream append(Path path, int bufferBytes, Progressable progress) throws IOException {
        throw new IOException("a preview cannot append to a file: " + path);
    }

    public boolean rename(Path from, Path to) throws IOException {
        if (!exists(from)) return false;
        Path target = isDirectory(to) ? childOf(to, from.getName()) : to;
        // Only a local rename replaces a file.
        if (exists(target) && (isDirectory(target) || !Sandbox.isLocal(getUri()))) return false;
        if (isReal(makeQualified(from))) return FileUtil.copy(this, from, this, target, true, true, getConf());
        return sandbox.fileOf(Sandbox.key(makeQualified(from))).renameTo(writable(target));
    }

    public boolean delete(Path path, boolean isRecursive) throws IOException {
        if (!exists(path)) return false;
        if (!isRecursive && isDirectory(path) && listStatus(path).length > 0) throw new IOException(path + " is not empty");
        Path qualified = makeQualified(path);
        String key = Sandbox.key(qualified);
        if (isReal(qualified)) sandbox.hide(key);
        FileUtil.fullyDelete(sandbox.fileOf(key));
        return true;
    }

    public boolean mkdirs(Path path, FsPermission mode) throws IOException {
        Files.createDirectories(sandbox.fileOf(Sandbox.key(makeQualified(path))).toPath());
        return true;
    }

    public void close() throws IOException {
        super.close();
        real.close();
    }

    private File writable(Path path) throws IOException {
        return sandbox.writable(makeQualified(path));
    }

    private boolean isReal(Path qualified) throws IOException {
        return sandbox.isVisible(Sandbox.key(qualified), qualified, real) && real.exists(qualified);
    }

    // A colon in a name would be taken for the end of a scheme.
    private static Path childOf(Path folder, String name) {
        return new Path(folder, new Path(null, null, "./" + name));
    }

    private static FileStatus statusOf(File file, Path path) {
        return new FileStatus(file.length(), file.isDirectory(), 1, BLOCK_BYTES, file.lastModified(), path);
    }

    // A plain status, since a local one would start a process to find its owner.
    private static FileStatus copyOf(FileStatus status, Path path) {
        long blockBytes = status.getBlockSize();
        return new FileStatus(status.getLen(), status.isDirectory(), 1, blockBytes, status.getModificationTime(), path);
    }
}

/** Hadoop casts the file system of `file:` to this class, which hides the real files' checksums. */
class LocalOverlay extends LocalFileSystem {
    LocalOverlay(Sandbox sandbox) {
        super(new Overlay(sandbox));
        setVerifyChecksum(false);
        setWriteChecksum(false);
    }

    public void initialize(URI name, Configuration conf) throws IOException {
        fs.initialize(name, conf);
        super.initialize(name, conf);
    }
}

/** For FileContext, which Spark's checkpoints and Delta's local log use. */
class OverlayContext extends DelegateToFileSystem {
    OverlayContext(URI uri, FileSystem files, Configuration conf) throws IOException, URISyntaxException {
        super(uri, files, conf, uri.getScheme(), false);
    }

    public boolean isValidName(String name) { return true; }
}

class FileSystems implements BiFunction {
    private final Sandbox sandbox;

    FileSystems(Sandbox sandbox) {
        this.sandbox = sandbox;
    }

    public Object apply(Object uri, Object conf) {
        FileSystem files = sandbox.newFileSystem((URI) uri);
        try {
            files.initialize((URI) uri, (Configuration) conf);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        return files;
    }
}

class Contexts implements BiFunction {
    private final Sandbox sandbox;

    Contexts(Sandbox sandbox) {
        this.sandbox = sandbox;
    }

    public Object apply(Object uri, Object conf) {
        try {
            return new OverlayContext((URI) uri, sandbox.newFileSystem((URI) uri), (Configuration) conf);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        } catch (URISyntaxException error) {
            throw new IllegalArgumentException(error);
        }
    }
}
