// For LD_PRELOAD. Appends a line to the file $LONG_STEPS whenever the main thread has used more than
// 2 ms of processor time between two waits: process id, end in seconds since 1970, and milliseconds.
// The node's own metric has elapsed time, which on shared cores mostly measures other processes.
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

static double seconds(clockid_t clock) {
  struct timespec time;
  clock_gettime(clock, &time);
  return time.tv_sec + time.tv_nsec / 1e9;
}

int epoll_wait(int poll, struct epoll_event *events, int count, int timeout) {
  static __thread double began;
  double used = seconds(CLOCK_THREAD_CPUTIME_ID) - began;
  if (began > 0 && used > 0.002 && gettid() == getpid()) {
    FILE *file = fopen(getenv("LONG_STEPS"), "a");
    if (file) {
      fprintf(file, "%d %.3f %.1f\n", getpid(), seconds(CLOCK_REALTIME), used * 1e3);
      fclose(file);
    }
  }
  int result = epoll_pwait(poll, events, count, timeout, NULL);
  began = seconds(CLOCK_THREAD_CPUTIME_ID);
  return result;
}
