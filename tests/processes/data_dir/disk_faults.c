// Injects disk faults into a process through LD_PRELOAD. It affects the files below $DISK_FAULTS_DATA.
//
// A fault is active while a file of its name exists in the directory $DISK_FAULTS. No descriptor is needed to find that
// out. Each sync also creates the link $DISK_FAULTS/synced-<name of the file>.
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_active(const char *fault) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", getenv("DISK_FAULTS"), fault);
    return access(path, F_OK) == 0;
}

static void wait_while(const char *fault) {
    while (is_active(fault)) usleep(20000);
}

// Stores the descriptor's path, and returns whether it is affected.
static int is_data(int fd, char path[PATH_MAX]) {
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, PATH_MAX - 1);
    path[length < 0 ? 0 : length] = 0;
    const char *data = getenv("DISK_FAULTS_DATA");
    return strncmp(path, data, strlen(data)) == 0;
}

ssize_t read(int fd, void *buffer, size_t count) {
    char path[PATH_MAX];
    if (is_data(fd, path) && !strstr(path, ".ring") && is_active("read-error")) return errno = EIO, -1;
    return syscall(SYS_read, fd, buffer, count);
}

ssize_t write(int fd, const void *buffer, size_t count) {
    char path[PATH_MAX];
    if (is_data(fd, path)) {
        wait_while("stalled-write");
        if (is_active("no-space")) return errno = ENOSPC, -1;
    }
    return syscall(SYS_write, fd, buffer, count);
}

// Only the stamp in the lock file is written this way.
ssize_t pwrite64(int fd, const void *buffer, size_t count, off64_t offset) {
    char path[PATH_MAX];
    if (is_data(fd, path) && is_active("slow-stamp")) usleep(500000);
    return syscall(SYS_pwrite64, fd, buffer, count, offset);
}

static void before_sync(int fd) {
    char path[PATH_MAX], link[2 * PATH_MAX];
    struct stat status;
    if (!is_data(fd, path)) return;
    snprintf(link, sizeof link, "%s/synced-%s", getenv("DISK_FAULTS"), strrchr(path, '/') + 1);
    if (symlink(".", link) != 0 && errno != EEXIST) abort();
    wait_while(fstat(fd, &status) == 0 && S_ISDIR(status.st_mode) ? "stalled-directory-sync" : "stalled-file-sync");
}

int fsync(int fd) {
    before_sync(fd);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    before_sync(fd);
    return syscall(SYS_fdatasync, fd);
}
