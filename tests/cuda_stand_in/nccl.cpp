// NCCL's transfers between the two ranks of a communicator, which meet in a mapped file. No data moves.
//
// A transfer starts when the streams of both ends have reached it. A group occupies its stream until all its transfers
// have ended; its two directions run side by side. With fewer SMs than the link needs, they are slower by as much.
// Collectives are counted, and take no time.
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <mutex>
#include <random>
#include <string>
#include <vector>

#include "streams.h"

namespace {

constexpr int SYSTEM_ERROR = 2;
constexpr int INVALID_USAGE = 5;
constexpr int NO_COLOR = -1;
constexpr int MAX_RANKS = 64;  // of a communicator that is split
constexpr long RING_SIZE = 4096;  // more than the transfers of two groups
constexpr size_t TYPE_BYTES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};  // by ncclDataType_t

enum Role { SENDER, RECEIVER };

struct UniqueId {
    char name[128];
};

// The beginning of ncclConfig_t.
struct Config {
    size_t size;
    unsigned magic;
    unsigned version;
    int blocking;
    int cluster_size;
    int min_ctas;
    int max_ctas;  // negative if it is not set
};

struct Arrival {
    Seconds time;
    size_t bytes;
};

// The transfers that one rank's stream has reached in one role.
struct Arrivals {
    std::atomic<long> total;
    Arrival ring[RING_SIZE];
};

// A rank's part in a split. A new communicator takes the id of its first member.
struct SplitRequest {
    int color;
    int key;
    UniqueId id;
};

struct SharedState {
    std::atomic<int> connected;
    Arrivals arrivals[2][2];  // by rank and role
    std::atomic<long> split_calls;
    SplitRequest split_requests[2][MAX_RANKS];  // by the split's parity, since a rank may be one split ahead
};

struct Communicator {
    SharedState* shared;
    long id;
    int rank;
    int size;
    int sms;
    double bytes_per_s;
    long launched[2] = {};  // by role
    long splits = 0;
};

struct Transfer {
    Communicator* communicator;
    Role role;
    size_t bytes;
    long number;

    Arrivals& own_end() const { return communicator->shared->arrivals[communicator->rank][role]; }
    Arrivals& other_end() const { return communicator->shared->arrivals[1 - communicator->rank][1 - role]; }
};

// As `Launch` in runtime.py.
struct Launch {
    long communicator;
    long stream;
    long bytes[2];  // by role
    long sms;
};

thread_local int open_groups = 0;
thread_local std::vector<Transfer> group;
thread_local Handle group_stream;
std::mutex log_mutex;
std::vector<Launch>& launches = *new std::vector<Launch>;

std::optional<Seconds> end_of(const std::vector<Transfer>& transfers, Seconds start) {
    double bytes_per_s = transfers[0].communicator->bytes_per_s;
    static Seconds latency = setting("STAND_IN_LATENCY_S");
    for (const Transfer& transfer : transfers) {
        if (transfer.own_end().total > transfer.number) continue;
        transfer.own_end().ring[transfer.number % RING_SIZE] = {start, transfer.bytes};
        transfer.own_end().total++;
    }
    Seconds ends[2] = {start, start};
    for (const Transfer& transfer : transfers) {
        if (transfer.other_end().total <= transfer.number) return std::nullopt;
        Arrival other = transfer.other_end().ring[transfer.number % RING_SIZE];
        if (other.bytes != transfer.bytes) {
            fprintf(stderr, "an NCCL transfer has %zu bytes here, and %zu at its peer\n", transfer.bytes, other.bytes);
            abort();
        }
        ends[transfer.role] = std::max(ends[transfer.role], other.time) + transfer.bytes / bytes_per_s;
    }
    return std::max(ends[SENDER], ends[RECEIVER]) + latency;
}

int launch_group() {
    if (open_groups || group.empty()) return SUCCESS;
    Launch launch = {group[0].communicator->id, reinterpret_cast<long>(group_stream), {}, group[0].communicator->sms};
    for (const Transfer& transfer : group) launch.bytes[transfer.role] += transfer.bytes;
    enqueue_transfer(group_stream, launch.sms, [transfers = group](Seconds start) { return end_of(transfers, start); });
    group.clear();
    std::lock_guard lock(log_mutex);
    launches.push_back(launch);
    return count(NCCL_LAUNCHES);
}

int add_transfer(Role role, size_t bytes, int peer, Communicator* communicator, Handle stream) {
    if (communicator->size != 2) return INVALID_USAGE;
    if (peer == communicator->rank) return SUCCESS;  // the own part of an all-to-all
    group.push_back({communicator, role, bytes, communicator->launched[role]++});
    group_stream = stream;
    return launch_group();
}

}  // namespace

extern "C" {

// Copies the launch with this index, and returns whether there is one.
int stand_in_launch(int index, Launch* launch) {
    std::lock_guard lock(log_mutex);
    if (index >= std::ssize(launches)) return false;
    *launch = launches[index];
    return true;
}

int ncclGetUniqueId(UniqueId* id) {
    snprintf(id->name, sizeof id->name, "%d%u", getpid(), std::random_device()());
    return SUCCESS;
}

// Blocks the host until all ranks have called it.
int ncclCommInitRankConfig(Communicator** communicator, int size, UniqueId id, int rank, const Config* config) {
    std::string path = std::string(getenv("STAND_IN_DIRECTORY")) + "/nccl-" + id.name;
    int file = open(path.c_str(), O_RDWR | O_CREAT, 0600);
    if (file < 0 || ftruncate(file, sizeof(SharedState))) return SYSTEM_ERROR;
    void* memory = mmap(nullptr, sizeof(SharedState), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    if (memory == MAP_FAILED) return SYSTEM_ERROR;
    SharedState* shared = static_cast<SharedState*>(memory);
    if (++shared->connected == size) unlink(path.c_str());
    while (shared->connected < size) usleep(1000);
    int sms = setting("STAND_IN_TRANSFER_SMS");
    double bytes_per_s = setting("STAND_IN_LINK_BYTES_PER_S");
    if (config && config->max_ctas > 0 && config->max_ctas < sms) {
        bytes_per_s *= double(config->max_ctas) / sms;
        sms = config->max_ctas;
    }
    return answer(communicator, new Communicator{shared, atol(id.name), rank, size, sms, bytes_per_s});
}

// Blocks the host until all ranks of the parent have called it, also those that join no new communicator.
int ncclCommSplit(Communicator* parent, int color, int key, Communicator** communicator, const Config* config) {
    if (parent->size > MAX_RANKS) return INVALID_USAGE;
    SplitRequest* requests = parent->shared->split_requests[++parent->splits % 2];
    requests[parent->rank] = {color, key, {}};
    ncclGetUniqueId(&requests[parent->rank].id);
    parent->shared->split_calls++;
    while (parent->shared->split_calls < parent->splits * parent->size) usleep(1000);
    *communicator = nullptr;
    if (color == NO_COLOR) return SUCCESS;

    UniqueId id = {};
    int size = 0;
    int rank = 0;
    for (int other = 0; other < parent->size; other++) {
        if (requests[other].color != color) continue;
        if (size++ == 0) id = requests[other].id;
        rank += std::pair(requests[other].key, other) < std::pair(key, parent->rank);
    }
    return ncclCommInitRankConfig(communicator, size, id, rank, config);
}

int ncclCommGetAsyncError(Communicator*, int* error) { return answer(error, SUCCESS); }
int ncclCommCount(Communicator* communicator, int* size) { return answer(size, communicator->size); }
int ncclCommUserRank(Communicator* communicator, int* rank) { return answer(rank, communicator->rank); }
int ncclAllReduce() { return count(NCCL_LAUNCHES); }
int ncclAllGather() { return count(NCCL_LAUNCHES); }
int ncclAlltoAll() { return count(NCCL_LAUNCHES); }
int ncclBcast() { return count(NCCL_LAUNCHES); }
int ncclReduce() { return count(NCCL_LAUNCHES); }
int ncclReduceScatter() { return count(NCCL_LAUNCHES); }

int ncclGroupStart() {
    open_groups++;
    return SUCCESS;
}

int ncclGroupEnd() {
    open_groups--;
    return launch_group();
}

int ncclSend(Handle, size_t elements, int type, int peer, Communicator* communicator, Handle stream) {
    return add_transfer(SENDER, elements * TYPE_BYTES[type], peer, communicator, stream);
}

int ncclRecv(Handle, size_t elements, int type, int peer, Communicator* communicator, Handle stream) {
    return add_transfer(RECEIVER, elements * TYPE_BYTES[type], peer, communicator, stream);
}

}  // extern "C"
