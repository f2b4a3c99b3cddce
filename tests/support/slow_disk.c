/* Preloaded into a process, limits its writes to RocksDB's log files to 100 KB a second. */
#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t write(int file, const void *data, size_t size) {
    char link[64], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/000") && strstr(path, ".log")) {
        size = size < 8192 ? size : 8192;
        usleep(size * 10);
    }
    return syscall(SYS_write, file, data, size);
}
