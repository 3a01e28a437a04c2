/* Zig lacks this header of Apple's SDK. This is the part that mimalloc uses. */
#include <stddef.h>

int CCRandomGenerateBytes(void *bytes, size_t count);
