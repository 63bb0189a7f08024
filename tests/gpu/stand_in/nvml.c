// A stand-in for libnvidia-ml.so.1. Each call reads two files in the directory of the library:
//
//   devices     a line for each GPU: UUID UTILIZATION MODEL. A utilization of -1 means that it is lost
//   processes   a line for each process: UUID PID GIB. One that has exited is left out
//
// Each GPU has 80 GiB. The file `driver` may have the version of the driver.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

enum { SUCCESS = 0, NOT_FOUND = 6, INSUFFICIENT_SIZE = 7, GPU_IS_LOST = 15 };
enum { PROCESSES_MAX = 64, GIB_OF_DEVICE = 80 };
// No process has such an id here. It stands for one in another PID namespace.
enum { FOREIGN_PID_MIN = 5000000 };

struct device { char uuid[96], model[96]; int utilization; };
struct memory { unsigned version; uint64_t total, reserved, free, used; };
struct process { unsigned pid; uint64_t memory; unsigned gpu_instance, compute_instance; };

static FILE *open_beside_library(const char *name) {
    Dl_info library;
    char path[4096];
    dladdr((void *)open_beside_library, &library);
    int length = strrchr(library.dli_fname, '/') - library.dli_fname;
    snprintf(path, sizeof path, "%.*s/%s", length, library.dli_fname, name);
    FILE *file = fopen(path, "re");
    return file ? file : fopen("/dev/null", "re");
}

// A handle is the index of its device.
static int read_device(uintptr_t handle, struct device *device) {
    FILE *file = open_beside_library("devices");
    int fields = 3;
    for (uintptr_t index = 0; index <= handle && fields == 3; index++) {
        fields = fscanf(file, "%95s %d %95[^\n]", device->uuid, &device->utilization, device->model);
    }
    fclose(file);
    if (fields != 3) return NOT_FOUND;
    return device->utilization < 0 ? GPU_IS_LOST : SUCCESS;
}

static unsigned read_processes(const struct device *device, struct process *processes) {
    FILE *file = open_beside_library("processes");
    char uuid[96];
    unsigned pid, gib, count = 0;
    while (count < PROCESSES_MAX && fscanf(file, "%95s %u %u", uuid, &pid, &gib) == 3) {
        int exists = pid >= FOREIGN_PID_MIN || kill(pid, 0) == 0 || errno == EPERM;
        if (exists && strcmp(uuid, device->uuid) == 0) {
            processes[count++] = (struct process){pid, (uint64_t)gib << 30, -1, -1};
        }
    }
    fclose(file);
    return count;
}

int nvmlInit_v2(void) { return SUCCESS; }

int nvmlShutdown(void) { return SUCCESS; }

int nvmlSystemGetDriverVersion(char *version, unsigned size) {
    FILE *file = open_beside_library("driver");
    if (!fgets(version, size, file)) snprintf(version, size, "580.1");
    fclose(file);
    return SUCCESS;
}

int nvmlDeviceGetCount_v2(unsigned *count) {
    struct device device;
    for (*count = 0; read_device(*count, &device) != NOT_FOUND; ++*count) {}
    return SUCCESS;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, uintptr_t *handle) {
    struct device device;
    *handle = index;
    return read_device(*handle, &device);
}

int nvmlDeviceGetHandleByUUID(const char *uuid, uintptr_t *handle) {
    struct device device;
    for (*handle = 0;; ++*handle) {
        int status = read_device(*handle, &device);
        if (status == NOT_FOUND || strcmp(device.uuid, uuid) == 0) return status;
    }
}

int nvmlDeviceGetName(uintptr_t handle, char *name, unsigned size) {
    struct device device = {0};
    int status = read_device(handle, &device);
    snprintf(name, size, "%s", device.model);
    return status;
}

int nvmlDeviceGetUtilizationRates(uintptr_t handle, unsigned rates[2]) {
    struct device device = {0};
    int status = read_device(handle, &device);
    rates[0] = rates[1] = device.utilization;
    return status;
}

int nvmlDeviceGetMemoryInfo_v2(uintptr_t handle, struct memory *memory) {
    struct device device = {0};
    struct process processes[PROCESSES_MAX];
    int status = read_device(handle, &device);
    *memory = (struct memory){.total = (uint64_t)GIB_OF_DEVICE << 30};
    for (unsigned count = read_processes(&device, processes); count > 0; count--) {
        memory->used += processes[count - 1].memory;
    }
    memory->free = memory->total - memory->used;
    return status;
}

int nvmlDeviceGetComputeRunningProcesses_v3(uintptr_t handle, unsigned *count, struct process *out) {
    struct device device = {0};
    struct process processes[PROCESSES_MAX];
    int status = read_device(handle, &device);
    unsigned room = *count;
    *count = read_processes(&device, processes);
    if (*count > room) return INSUFFICIENT_SIZE;
    if (*count > 0) memcpy(out, processes, *count * sizeof *processes);
    return status;
}
