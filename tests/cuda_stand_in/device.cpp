// CUDA's devices, memory and kernel launches. Device memory is address space that may not be touched.
#include <dlfcn.h>
#include <driver_types.h>
#include <sys/mman.h>

#include <algorithm>
#include <cstring>
#include <map>
#include <mutex>
#include <string_view>

#include "streams.h"

namespace {

constexpr int NUM_DEVICES = 8;
constexpr int CUDA_13 = 13000;
constexpr size_t MAX_FILLED_PINNED_BYTES = 1 << 16;

thread_local int current_device = 0;
std::atomic<int> contexts = 0;  // one bit per device

class Allocations {
   public:
    std::atomic<size_t> total_bytes = 0;

    int allocate(void** address, size_t bytes, int protection) {
        bytes = std::max<size_t>(bytes, 1);
        *address = mmap(nullptr, bytes, protection, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
        if (*address == MAP_FAILED) return cudaErrorMemoryAllocation;
        contexts |= 1 << current_device;
        std::lock_guard lock(mutex_);
        sizes_[static_cast<char*>(*address)] = bytes;
        total_bytes += bytes;
        return SUCCESS;
    }

    int release(char* address) {
        std::lock_guard lock(mutex_);
        auto entry = sizes_.extract(address);
        if (!entry) return address ? cudaErrorInvalidValue : SUCCESS;
        total_bytes -= entry.mapped();
        return munmap(address, entry.mapped());
    }

    bool contains(char* address) {
        std::lock_guard lock(mutex_);
        auto above = sizes_.upper_bound(address);
        if (above == sizes_.begin()) return false;
        auto [start, bytes] = *std::prev(above);
        return address < start + bytes;
    }

   private:
    std::mutex mutex_;
    std::map<char*, size_t> sizes_;
};

Allocations& device_memory = *new Allocations;
Allocations& pinned_memory = *new Allocations;

size_t capacity() { return setting("STAND_IN_MEMORY_BYTES"); }

int count_visible_devices() {
    const char* visible = getenv("CUDA_VISIBLE_DEVICES");
    if (!visible) return NUM_DEVICES;
    if (!*visible) return 0;
    return 1 + std::ranges::count(std::string_view(visible), ',');
}

int visible_devices() {
    static int visible = count_visible_devices();  // CUDA reads the variable once
    return visible;
}

int succeed() { return SUCCESS; }

// Every float32 that is read from the device is 1, and a single flag is true.
void fill_with_ones(char* destination, size_t bytes) {
    // A large copy into pinned memory costs a real host nothing.
    if (bytes > MAX_FILLED_PINNED_BYTES && pinned_memory.contains(destination)) return;
    if (bytes % sizeof(float)) {
        memset(destination, 1, bytes);
    } else {
        std::fill_n(reinterpret_cast<float*>(destination), bytes / sizeof(float), 1.0f);
    }
}

}  // namespace

extern "C" {

int stand_in_contexts() { return contexts; }

// --- devices, with the limits of an A100

int nvmlInit() { return SUCCESS; }
int nvmlDeviceGetCount_v2(int* number) { return answer(number, NUM_DEVICES); }
int cudaGetDeviceCount(int* number) { return answer(number, visible_devices()); }
int cudaGetDevice(int* index) { return answer(index, current_device); }
int cudaDriverGetVersion(int* version) { return answer(version, CUDA_13); }
int cudaRuntimeGetVersion(int* version) { return answer(version, CUDA_13); }
int cuCtxGetCurrent(Handle* context) { return answer<Handle>(context, &contexts); }
int cuDevicePrimaryCtxGetState(int index, unsigned*, int* is_active) { return answer(is_active, contexts >> index & 1); }

int cudaSetDevice(int index) {
    if (index >= visible_devices()) return cudaErrorInvalidDevice;
    current_device = index;
    contexts |= 1 << index;
    return SUCCESS;
}

int cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long, int* status) {
    *function = dlsym(RTLD_DEFAULT, name);
    if (!*function) *function = reinterpret_cast<void*>(succeed);
    if (status) *status = cudaDriverEntryPointSuccess;
    return SUCCESS;
}

int cudaGetDeviceProperties(cudaDeviceProp* properties, int index) {
    *properties = {};
    strcpy(properties->name, "CUDA stand-in");
    properties->uuid.bytes[0] = 1 + index;
    properties->pciBusID = index;
    properties->totalGlobalMem = capacity();
    properties->major = 8;
    properties->multiProcessorCount = GPU_SMS;
    properties->warpSize = 32;
    properties->maxThreadsPerBlock = 1024;
    properties->maxThreadsPerMultiProcessor = 2048;
    properties->maxBlocksPerMultiProcessor = 32;
    properties->sharedMemPerBlock = 48 << 10;
    properties->sharedMemPerBlockOptin = 163 << 10;
    properties->sharedMemPerMultiprocessor = 164 << 10;
    properties->regsPerBlock = 1 << 16;
    properties->regsPerMultiprocessor = 1 << 16;
    properties->l2CacheSize = 40 << 20;
    std::ranges::copy(std::initializer_list{1024, 1024, 64}, properties->maxThreadsDim);
    std::ranges::copy(std::initializer_list{INT_MAX, 65535, 65535}, properties->maxGridSize);
    return SUCCESS;
}

int cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int index) {
    cudaDeviceProp properties;
    cudaGetDeviceProperties(&properties, index);
    switch (attribute) {
        case cudaDevAttrComputeCapabilityMajor: return answer(value, properties.major);
        case cudaDevAttrMultiProcessorCount: return answer(value, properties.multiProcessorCount);
        case cudaDevAttrWarpSize: return answer(value, properties.warpSize);
        case cudaDevAttrMaxGridDimX: return answer(value, properties.maxGridSize[0]);
        case cudaDevAttrMaxThreadsPerBlock: return answer(value, properties.maxThreadsPerBlock);
        case cudaDevAttrMaxSharedMemoryPerBlock: return answer<int>(value, properties.sharedMemPerBlock);
        case cudaDevAttrMaxSharedMemoryPerBlockOptin:
        case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return answer<int>(value, properties.sharedMemPerBlockOptin);
        default: return answer(value, 0);
    }
}

int cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
    *least = 0;
    return answer(greatest, -3);
}

// --- memory

int cudaMalloc(void** address, size_t bytes) {
    if (device_memory.total_bytes + bytes > capacity()) return cudaErrorMemoryAllocation;
    return device_memory.allocate(address, bytes, PROT_NONE);
}

int cudaHostAlloc(void** address, size_t bytes, unsigned) {
    return pinned_memory.allocate(address, bytes, PROT_READ | PROT_WRITE);
}

int cudaFree(char* address) { return device_memory.release(address); }
int cudaFreeHost(char* address) { return pinned_memory.release(address); }

int cudaMemGetInfo(size_t* free_bytes, size_t* total_bytes) {
    *total_bytes = capacity();
    return answer(free_bytes, capacity() - device_memory.total_bytes);
}

int cudaPointerGetAttributes(cudaPointerAttributes* attributes, char* address) {
    *attributes = {};
    attributes->device = current_device;
    if (pinned_memory.contains(address)) attributes->type = cudaMemoryTypeHost;
    if (device_memory.contains(address)) attributes->type = cudaMemoryTypeDevice;
    return SUCCESS;
}

int cudaMemcpyAsync(char* destination, const char*, size_t bytes, cudaMemcpyKind kind, Handle) {
    if (kind == cudaMemcpyDeviceToHost) fill_with_ones(destination, bytes);
    return count(COPIES);
}

// --- kernels

int __cudaLaunchKernel() { return count(KERNELS); }
int cudaLaunchKernel() { return count(KERNELS); }
int cudaLaunchKernelExC() { return count(KERNELS); }
int cudaMemsetAsync() { return count(KERNELS); }
int cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks) { return answer(blocks, 2); }

int cudaFuncGetAttributes(cudaFuncAttributes* attributes, Handle) {
    attributes->ptxVersion = 80;
    attributes->binaryVersion = 80;
    attributes->maxThreadsPerBlock = 1024;
    attributes->sharedSizeBytes = 0;
    attributes->numRegs = 32;
    return SUCCESS;
}

}  // extern "C"
