// Tests the life of a state machine: opening, restarts and background checkpoints. The argument is a loopback address.
#include <sched.h>

#include <atomic>
#include <cassert>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <synod.hpp>

// The number of CPUs that a new thread would inherit.
int cpus() {
    cpu_set_t set;
    sched_getaffinity(0, sizeof set, &set);
    return CPU_COUNT(&set);
}

const int all_cpus = cpus();
std::function<void()> while_writing;

struct Counter : synod::StateMachine {
    explicit Counter(unsigned features) : StateMachine(features) { assert(cpus() == all_cpus); }
    ~Counter() override { assert(count.use_count() == 1); }

    void apply(const synod::Batch &batch) override { *count += batch.size(); }
    Response query(std::string_view) const override { return std::to_string(*count) + origin; }

    WriteCheckpoint background_checkpoint() override {
        return [frozen = *count, held = count](const std::string &directory) {
            assert(cpus() == all_cpus);
            while_writing();
            std::filesystem::create_directory(directory);
            std::ofstream(directory + "/count") << frozen;
        };
    }

    void restore(uint64_t index, const std::string &directory) override {
        assert(cpus() == all_cpus);
        std::ifstream(directory + "/count") >> *count;
        origin = " from " + std::to_string(index);
    }

    std::shared_ptr<uint64_t> count = std::make_shared<uint64_t>();
    std::string origin;
};

// Has a durable index, but not the flag OnDisk.
struct Stored : Counter {
    Stored(unsigned features, uint64_t &disk) : Counter(features), disk(disk) { *count = disk; }
    uint64_t durable_index() const noexcept override { return disk; }
    void apply(const synod::Batch &batch) override { disk = *count += batch.size(); }

    uint64_t &disk;
};

void test(const std::string &host, size_t apply_threads) {
    synod::Config config;
    config.set("cluster", std::string(32, 'a')).set("node", "1").set("members", "1=" + host + ":7001").set("pin", "true");
    config.set("dir", "data-" + std::to_string(apply_threads)).set("segment_mib", "4").set("groups", "3");
    synod::Handle::init_node(config, SYNOD_ORIGIN_NEW);
    uint64_t disks[2] = {};
    std::atomic<int> opens{0}, ready{0};
    synod::Options options;
    options.apply_threads = apply_threads;
    options.open_machine = [&](uint64_t group) -> std::unique_ptr<Counter> {
        opens++;
        if (group > 2) return std::make_unique<Counter>(Counter::Checkpoints);
        return std::make_unique<Stored>(group == 1 ? 0u : Counter::Checkpoints, disks[group - 1]);
    };
    options.on_event = [&](const synod_event &event) { ready += event.kind == SYNOD_EVENT_LEADER_READY && event.node == 1; };
    auto node = synod::Handle::start_node(config, options);
    synod::check(synod_create_group(synod::Handle::open_client(config).raw(), 100, 0));
    for (uint64_t group : {1, 2, 3, 100}) node.submit(group, "").get();
    assert(opens == 4 && ready >= 4);

    std::promise<void> began, may_end;
    while_writing = [&] { began.set_value(), may_end.get_future().wait(); };
    auto checkpoint = synod::Future::of(synod_take_checkpoint, node.raw(), 3);
    began.get_future().wait();
    node.submit(3, "").get();
    may_end.set_value();
    assert(checkpoint.get().index == 1);

    while_writing = [] { throw std::runtime_error("the disk is full"); };
    synod_error *error = synod_take_checkpoint(node.raw(), 100, synod_wait(nullptr));
    assert(error && strstr(error->message, "the disk is full"));
    synod_error_free(error);

    node.stop();
    node = synod::Handle::start_node(config, options);
    for (uint64_t group : {1, 2, 3, 100}) assert(node.query(group, "").get().response == (group == 3 ? "2 from 1" : "1"));
}

int main(int, char **argv) {
    for (size_t apply_threads : {0, 1}) test(argv[1], apply_threads);
}
