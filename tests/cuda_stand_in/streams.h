// Streams that take time. Nothing is executed: each operation only gets the moment at which it ends.
//
// That moment is worked out as soon as the operation's dependencies have theirs, usually long before it comes. So a
// busy machine delays the host's launches, but not the work that is queued.
#pragma once

#include <atomic>
#include <deque>
#include <functional>
#include <memory>
#include <optional>

using Seconds = double;
using Handle = void*;  // of which the stand-in needs no more than its place among the arguments
constexpr int SUCCESS = 0;
constexpr int GPU_SMS = 108;

template <typename Value>
int answer(Value* output, Value value) {
    *output = value;
    return SUCCESS;
}

// Returns the field of `Hardware` (hardware.py) that this environment variable carries.
double setting(const char* variable);

// In the order of `Counts` (runtime.py).
enum Counter { KERNELS, LIBRARY_CALLS, COPIES, SYNCHRONISATIONS, EVENTS, TIMING_EVENTS, NCCL_LAUNCHES, NUM_COUNTERS };
int count(Counter counter);

// Returns its end, given its start; or nothing while that depends on another stream or process. It is then asked again.
using Operation = std::function<std::optional<Seconds>(Seconds start)>;

void enqueue(Handle stream, Operation operation);

// An NCCL kernel, which holds `sms` from its start to its end, however long it waits for its peer.
void enqueue_transfer(Handle stream, int sms, Operation operation);

// A kernel that needs all SMs at once, and so waits for every NCCL kernel that is running.
void enqueue_cooperative(Handle stream);

// A computation that takes `duration` on all SMs.
extern "C" void stand_in_occupy(Handle stream, Seconds duration);
