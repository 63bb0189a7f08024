#include <stdio.h>
#include <stdlib.h>

static FILE *output;

static void finish(void) { fputs("atexit\n", output); }

void start(void) {
  output = fdopen(1, "w");
  fputs("buffered\n", output);
  atexit(finish);
}
