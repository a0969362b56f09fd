/* Linked into the static program, to make up for the dynamic loader that it lacks. */
#include <nss.h>
#include <stddef.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/random.h>

#if !__GLIBC_PREREQ(2, 34)
#error "a static program cannot resolve names before glibc 2.34: build on a newer system, or run make with STATIC="
#endif

/*
 * Limits name lookups to the sources that glibc has built in.
 *
 * For any other source in /etc/nsswitch.conf, such as mdns or myhostname, glibc would load a library of the host. That
 * library is built for the host's version of glibc, and can crash a program that has another version linked in.
 */
[[gnu::constructor]] static void use_built_in_sources() {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("services", "files");
    __nss_configure_lookup("passwd", "files");
}

/*
 * Replaces dlsym, which finds nothing in a static program, for the optional functions that crates look up.
 *
 * Without getauxval, rustix does not find the vDSO, and every reading of the clock is a system call. Without getrandom,
 * random numbers need /dev/urandom.
 */
void *__wrap_dlsym([[maybe_unused]] void *handle, const char *name) {
    if (strcmp(name, "getauxval") == 0) {
        return (void *)getauxval;
    }

    if (strcmp(name, "getrandom") == 0) {
        return (void *)getrandom;
    }

    return NULL;
}
