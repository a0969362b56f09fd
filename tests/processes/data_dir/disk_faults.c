// Injects disk faults into a process through LD_PRELOAD. It affects the files below $DISK_FAULTS_DATA.
//
// A fault is active while a file of its name exists in the directory $DISK_FAULTS. No descriptor is needed to find that
// out. Each sync also creates the link $DISK_FAULTS/synced-<name of the file>.
// When it is complete, the file $DISK_FAULTS/length-<inode> has the length that would survive a power failure.
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

// Creates a file of this name and length in $DISK_FAULTS.
static void report(const char *name, off_t length) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", getenv("DISK_FAULTS"), name);
    mknod(path, S_IFREG | 0600, 0);
    if (truncate(path, length) != 0) abort();
}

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

// With "killed-at-snapshot", the process commits one more new snapshot, and dies when it begins the next.
ssize_t write(int fd, const void *buffer, size_t count) {
    static int snapshots;
    char path[PATH_MAX];
    if (is_data(fd, path)) {
        wait_while("stalled-write");
        if (count > 4 && memcmp(buffer, "NRCP", 4) == 0) {
            report("snapshot-begun", 0);
            if (is_active("killed-at-snapshot") && ++snapshots == 2) raise(SIGKILL);
            wait_while("stalled-snapshot");
            if (is_active("slow-snapshot")) usleep(1000000);
            if (is_active("failing-snapshot")) return errno = EIO, -1;
        }
        if (is_active("no-space-for-new-files") && lseek(fd, 0, SEEK_CUR) == 0) return errno = ENOSPC, -1;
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

static int sync_with_faults(long call, int fd) {
    char path[PATH_MAX], name[2 * PATH_MAX];
    struct stat status;
    if (!is_data(fd, path) || fstat(fd, &status) != 0) return syscall(call, fd);

    snprintf(name, sizeof name, "%s/synced-%s", getenv("DISK_FAULTS"), strrchr(path, '/') + 1);
    if (symlink(".", name) != 0 && errno != EEXIST) abort();
    wait_while(S_ISDIR(status.st_mode) ? "stalled-directory-sync" : "stalled-file-sync");
    if (strstr(path, ".log") && is_active("slow-log-sync")) usleep(900000);
    if (syscall(call, fd) != 0) return -1;

    snprintf(name, sizeof name, "length-%llu", (unsigned long long)status.st_ino);
    report(name, status.st_size);
    return 0;
}

int fsync(int fd) {
    return sync_with_faults(SYS_fsync, fd);
}

int fdatasync(int fd) {
    return sync_with_faults(SYS_fdatasync, fd);
}
