// Preloaded into Debian's cron by judge.py. Time passes only in `sleep`, so that a year takes
// seconds and no result depends on the load of the machine. A job is printed, and never runs.

#include <errno.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static time_t now, end;

__attribute__((constructor)) static void begin(void) {
    now = atoll(getenv("CLOCK_FROM"));
    end = atoll(getenv("CLOCK_UNTIL"));
}

time_t time(time_t *out) {
    if (out) *out = now;
    return now;
}

unsigned sleep(unsigned seconds) {
    while (wait(NULL) > 0 || errno == EINTR) {}
    // Cron pauses briefly between the jobs that it catches up on. They are all due at once.
    if (seconds >= 30) now += seconds;
    if (now >= end) _exit(0);
    return 0;
}

// Cron logs a job in the process that is about to become its shell.
void __syslog_chk(int priority, int flag, const char *format, ...) {
    char line[2048];
    va_list values;
    va_start(values, format);
    vsnprintf(line, sizeof line, format, values);
    va_end(values);
    dprintf(STDOUT_FILENO, "%lld %s\n", (long long)now, line);
    if (strstr(line, " CMD (")) _exit(0);
}
