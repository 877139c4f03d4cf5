// The workloads of durable.py. They run in a sandbox, and print times in seconds.
//
//   probe beat      appends the time to /beats every 10 ms
//   probe stall     writes a block to the disk every 2 ms, and for each byte of input prints the
//                   longest time that one took since the previous byte
//   probe scatter FILE COUNT BYTES     overwrites COUNT random pieces of a file
#define _GNU_SOURCE
#include <fcntl.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <time.h>
#include <unistd.h>

static _Alignas(4096) char buffer[1 << 20];

static double now(void) {
  struct timespec time;
  clock_gettime(CLOCK_REALTIME, &time);
  return time.tv_sec + time.tv_nsec / 1e9;
}

static int beat(void) {
  int file = open("/beats", O_WRONLY | O_CREAT | O_APPEND, 0644);
  while (dprintf(file, "%.3f\n", now()) > 0) usleep(10000);
  return 1;
}

static int stall(void) {
  int file = open("/stall", O_WRONLY | O_CREAT | O_DIRECT, 0644);
  struct pollfd input = {0, POLLIN, 0};
  double longest = 0;
  for (char byte;;) {
    double began = now();
    if (pwrite(file, buffer, 4096, 0) != 4096) return 1;
    double took = now() - began;
    if (took > longest) longest = took;
    if (poll(&input, 1, 2) > 0) {
      if (read(0, &byte, 1) != 1) return 0;
      dprintf(1, "%f\n", longest);
      longest = 0;
    }
  }
}

static int scatter(char *path, long count, long bytes) {
  int file = open(path, O_WRONLY);
  long pieces = lseek(file, 0, SEEK_END) / bytes;
  // One piece in each of `count` equal ranges, so that none is written twice.
  for (long index = 0; index < count; index++) {
    long piece = index * (pieces / count) + random() % (pieces / count);
    if (getrandom(buffer, bytes, 0) != bytes || pwrite(file, buffer, bytes, piece * bytes) != bytes) return 1;
  }
  return fsync(file);
}

int main(int count, char **words) {
  if (count == 5) return scatter(words[2], atol(words[3]), atol(words[4]));
  return strcmp(words[1], "beat") == 0 ? beat() : stall();
}
