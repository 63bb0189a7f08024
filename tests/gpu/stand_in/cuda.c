// A stand-in for libcuda.so.1, with one device. `cuInit` also creates its context, and after
// `fail_assertion` that context is unusable.

enum { SUCCESS = 0, NOT_INITIALIZED = 3, INVALID_CONTEXT = 201, ASSERT = 710 };

static int is_initialized, has_failed;
static _Thread_local int pushed;

void fail_assertion(void) { has_failed = 1; }

int cuInit(unsigned flags) {
    is_initialized = 1;
    return SUCCESS;
}

int cuDeviceGetCount(int *count) {
    *count = 1;
    return is_initialized ? SUCCESS : NOT_INITIALIZED;
}

int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *is_active) {
    *is_active = is_initialized;
    return SUCCESS;
}

int cuDevicePrimaryCtxRetain(void **context, int device) { return SUCCESS; }

int cuDevicePrimaryCtxRelease_v2(int device) { return SUCCESS; }

int cuCtxPushCurrent_v2(void *context) {
    pushed++;
    return SUCCESS;
}

int cuCtxPopCurrent_v2(void **context) {
    pushed--;
    return SUCCESS;
}

int cuCtxSynchronize(void) {
    if (!pushed) return INVALID_CONTEXT;
    return has_failed ? ASSERT : SUCCESS;
}
