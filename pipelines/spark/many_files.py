"""Reads many small files in the JVM's own threads. Through Py4J, each would take ten calls."""

import json
from collections.abc import Iterator, Sequence

from pipelines.spark.hadoop import Folder
from pipelines.spark.scala import compiled_instance

_NAMES_MAX = 1000
# The threads take the files in order, and take no more once they have read 16 MB.
_SOURCE = """
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.FileNotFoundException;
import java.io.InputStream;
import java.util.Arrays;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;

public class ManyFiles implements Runnable {
    private final FileSystem files;
    private final String folder;
    private final String[] names;
    private final String[] contents;
    private int taken = 0;
    private long bytes = 0;
    private Throwable error = null;

    public ManyFiles(FileSystem files, String folder, String names) {
        this.files = files;
        this.folder = folder;
        this.names = names.split("\\n");
        this.contents = new String[this.names.length];
    }

    public String read() throws Throwable {
        Thread[] threads = new Thread[Math.min(16, names.length)];
        for (int at = 0; at < threads.length; at++) {
            threads[at] = new Thread(this, "files");
            threads[at].start();
        }
        for (Thread thread : threads) thread.join();
        if (error != null) throw error;
        return new ObjectMapper().writeValueAsString(Arrays.copyOf((Object[]) contents, taken));
    }

    public void run() {
        try {
            for (int at = next(0); at >= 0; at = next(contents[at] == null ? 0 : contents[at].length())) {
                contents[at] = content(new Path(folder + "/" + names[at]));
            }
        } catch (Throwable thrown) {
            fail(thrown);
        }
    }

    private String content(Path path) throws Exception {
        InputStream stream = null;
        try {
            stream = files.open(path);
            return new String(stream.readAllBytes(), "ISO-8859-1");
        } catch (FileNotFoundException missing) {
            // The local file system also throws this for a file that may not be read.
            if (files.exists(path)) throw missing;
            return null;
        } finally {
            if (stream != null) stream.close();
        }
    }

    private synchronized int next(int read) {
        bytes += read;
        return error == null && taken < names.length && bytes < 16000000 ? taken++ : -1;
    }

    private synchronized void fail(Throwable thrown) {
        if (error == null) error = thrown;
    }
}
"""


def read_files(folder: Folder, names: Sequence[str]) -> Iterator[bytes | None]:
    """The content of each file; None for one that is missing. No name may have a line break."""
    done = 0
    while done < len(names):
        wanted = "\n".join(names[done : done + _NAMES_MAX])
        contents = json.loads(compiled_instance(_SOURCE, "ManyFiles", folder.file_system, folder.url(), wanted).read())
        yield from (None if each is None else each.encode("latin-1") for each in contents)
        done += len(contents)
