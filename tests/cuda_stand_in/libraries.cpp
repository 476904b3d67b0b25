// cuBLAS and cuDNN. Each operation has one algorithm, which needs no workspace.
#include <cstdint>

#include "streams.h"

namespace {

// From cudnn_graph.h, whose declarations would need every argument of the functions below.
constexpr int CUDNN_TYPE_INT64 = 3;
constexpr int CUDNN_ATTR_ENGINEHEUR_RESULTS = 202;
constexpr int CUDNN_ATTR_ENGINECFG_ENGINE = 300;
constexpr int CUDNN_BATCHNORM_SPATIAL_PERSISTENT = 2;  // torch's mode for training in channels-last

struct LibraryHandle {
    Handle stream = nullptr;
};

char opaque;  // what descriptors point to

int normalise(LibraryHandle* handle, int mode) {
    if (mode == CUDNN_BATCHNORM_SPATIAL_PERSISTENT) enqueue_cooperative(handle->stream);
    return count(LIBRARY_CALLS);
}

}  // namespace

extern "C" {

int cublasCreate_v2(LibraryHandle** handle) { return answer(handle, new LibraryHandle); }
int cublasSetStream_v2(LibraryHandle* handle, Handle stream) { return answer(&handle->stream, stream); }
int cublasGemmStridedBatchedEx() { return count(LIBRARY_CALLS); }
int cublasSgemmStridedBatched() { return count(LIBRARY_CALLS); }
int cublasDgemm_v2() { return count(LIBRARY_CALLS); }
int cublasDgemv_v2() { return count(LIBRARY_CALLS); }
int cublasSgemv_v2() { return count(LIBRARY_CALLS); }
int cublasDdot_v2() { return count(LIBRARY_CALLS); }
int cublasSdot_v2() { return count(LIBRARY_CALLS); }
int cublasDotEx() { return count(LIBRARY_CALLS); }
int cublasLtMatmul() { return count(LIBRARY_CALLS); }

int cublasSgemm_v2(LibraryHandle* handle, int, int, int rows, int columns, int depth) {
    static double flops = setting("STAND_IN_MATMUL_FLOPS");
    Seconds duration = 2.0 * rows * columns * depth / flops;
    if (duration > 0) stand_in_occupy(handle->stream, duration);
    return count(LIBRARY_CALLS);
}

// torch 2.16 multiplies float32 matrices with this one.
int cublasGemmEx(LibraryHandle* handle, int, int, int rows, int columns, int depth, Handle, Handle, int type) {
    const int float32 = 0;  // CUDA_R_32F
    return type == float32 ? cublasSgemm_v2(handle, 0, 0, rows, columns, depth) : count(LIBRARY_CALLS);
}

int cublasLtMatmulAlgoGetHeuristic(Handle, Handle, Handle, Handle, Handle, Handle, Handle, int, Handle, int* found) {
    return answer(found, 1);
}

// --- convolutions of any precision, through cuDNN's graph API

int cudnnCreate(LibraryHandle** handle) { return answer(handle, new LibraryHandle); }
int cudnnSetStream(LibraryHandle* handle, Handle stream) { return answer(&handle->stream, stream); }
int cudnnGetStream(LibraryHandle* handle, Handle* stream) { return answer(stream, handle->stream); }
int cudnnBackendCreateDescriptor(int, Handle* descriptor) { return answer<Handle>(descriptor, &opaque); }
int cudnnBackendExecute() { return count(LIBRARY_CALLS); }

// The heuristics find one engine. All other lists are empty, and all numbers 0.
int cudnnBackendGetAttribute(Handle, int attribute, int type, int64_t room, int64_t* length, int64_t* values) {
    bool is_number = type == CUDNN_TYPE_INT64;
    bool is_engine = attribute == CUDNN_ATTR_ENGINEHEUR_RESULTS || attribute == CUDNN_ATTR_ENGINECFG_ENGINE;
    if (length) *length = is_number || is_engine;
    if (is_number && room) *values = 0;
    return SUCCESS;
}

// --- batch normalisation

int cudnnBatchNormalizationForwardTrainingEx(LibraryHandle* handle, int mode) { return normalise(handle, mode); }
int cudnnBatchNormalizationForwardInference() { return count(LIBRARY_CALLS); }
int cudnnBatchNormalizationBackwardEx(LibraryHandle* handle, int mode) { return normalise(handle, mode); }

int cudnnGetBatchNormalizationForwardTrainingExWorkspaceSize(
    Handle, int, int, Handle, Handle, Handle, Handle, Handle, size_t* bytes) {
    return answer<size_t>(bytes, 0);
}

int cudnnGetBatchNormalizationBackwardExWorkspaceSize(
    Handle, int, int, Handle, Handle, Handle, Handle, Handle, Handle, Handle, size_t* bytes) {
    return answer<size_t>(bytes, 0);
}

int cudnnGetBatchNormalizationTrainingExReserveSpaceSize(Handle, int, int, Handle, Handle, size_t* bytes) {
    return answer<size_t>(bytes, 0);
}

}  // extern "C"
