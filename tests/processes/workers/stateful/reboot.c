// Shows a process, through LD_PRELOAD, a machine that has rebooted with a wrong clock.
//
// The boot ID is the content of the file $REBOOT_ID_FILE, and the wall clock is $REBOOT_SECONDS_AHEAD ahead.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int open64(const char *path, int flags, ...) {
    mode_t mode = 0;
    if ((flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE) {
        va_list arguments;
        va_start(arguments, flags);
        mode = va_arg(arguments, mode_t);
        va_end(arguments);
    }

    if (strcmp(path, "/proc/sys/kernel/random/boot_id") == 0) path = getenv("REBOOT_ID_FILE");
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (syscall(SYS_clock_gettime, clock, time) != 0) return -1;

    if (clock == CLOCK_REALTIME) time->tv_sec += atol(getenv("REBOOT_SECONDS_AHEAD"));
    return 0;
}
