// Runs a program whose syncs are slow while the file SLOW exists, and hang while the file STALLED exists.
//
// Usage: slow_syncs SLOW STALLED PROGRAM [ARGUMENT...]
//
// The shipped program is linked statically, so LD_PRELOAD cannot reach it. A seccomp filter instead makes each sync wait
// for a child process. The program keeps this process's ID.
#define _GNU_SOURCE
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

// A turn of a ring with --sync can wait for several syncs at once.
#define THREADS 8
#define SLOW_MICROS_MAX 1500000
#define POLL_MICROS 20000

static const char *slow_path, *stalled_path;
static int listener;

static void fail(const char *step) {
    perror(step);
    exit(1);
}

static int intercept_syncs() {
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {.len = sizeof rules / sizeof rules[0], .filter = rules};

    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0) fail("prctl");
    return syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &filter);
}

static void *delay_syncs(void *unused) {
    for (;;) {
        struct seccomp_notif request = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &request) != 0) {
            usleep(POLL_MICROS);
            continue;
        }

        if (access(slow_path, F_OK) == 0) usleep(random() % SLOW_MICROS_MAX);
        while (access(stalled_path, F_OK) == 0) usleep(POLL_MICROS);

        // This fails if a signal has interrupted the sync, which is then repeated.
        struct seccomp_notif_resp response = {.id = request.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
    }

    return unused;
}

int main(int count, char **arguments) {
    if (count < 4) fail("usage");
    slow_path = arguments[1];
    stalled_path = arguments[2];

    listener = intercept_syncs();
    if (listener < 0) fail("seccomp");

    pid_t program = getpid();
    pid_t child = fork();
    if (child < 0) fail("fork");

    if (child > 0) {
        close(listener);
        execvp(arguments[3], &arguments[3]);
        fail(arguments[3]);
    }

    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (getppid() != program) return 0;

    for (int started = 1; started < THREADS; started++) {
        pthread_t thread;
        if (pthread_create(&thread, nullptr, delay_syncs, nullptr) != 0) fail("pthread_create");
    }

    delay_syncs(nullptr);
}
