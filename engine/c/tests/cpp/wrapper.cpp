// Tests synod.hpp, with an exception in each kind of callback. The argument is a loopback address to listen on.
#include <cassert>
#include <cstring>
#include <synod.hpp>

using namespace std::literals;

#define THROWS(expected, words, call)                                                \
    try {                                                                            \
        call;                                                                        \
        assert(!"an error");                                                         \
    } catch (const synod::Error &error) {                                            \
        std::puts(error.what());                                                     \
        assert(error.code == SYNOD_ERROR_##expected && strstr(error.what(), words)); \
    }

struct Echo : synod::StateMachine {
    Echo() : StateMachine(Checkpoints | BeforePropose) {}

    Response before_propose(std::string_view entry) const override {
        return entry == "refused" ? throw std::runtime_error("no") : std::string(entry) + "!";
    }

    void apply(const synod::Batch &batch) override {
        for (size_t i = 0; i < batch.size(); i++) {
            if (batch[i] == "fatal!") throw std::runtime_error("the disk is gone");
            batch.respond(i, batch[i]);
        }
    }

    Response query(std::string_view request) const override { return request.empty() ? std::nullopt : throw 42; }
};

int main(int, char **argv) {
    setbuf(stdout, nullptr);
    synod::Config config;
    config.set("cluster", std::string(32, 'a')).set("node", "1").set("dir", "data").set("segment_mib", "4");
    THROWS(INVALID, "`members`", synod::Handle::open_client(config));
    synod::Handle::init_node(config.set("members", "1="s + argv[1] + ":7001"), SYNOD_ORIGIN_NEW);

    std::promise<std::string> fatal;
    synod::Options options;
    options.on_event = [](const synod_event &) { throw std::runtime_error("from an event"); };
    options.on_fatal = [&](const char *reason) { fatal.set_value(reason); };
    options.open_machine = [](uint64_t) -> std::unique_ptr<Echo> { throw std::runtime_error("cannot open"); };
    THROWS(OTHER, "cannot open", synod::Handle::start_node(config, options));
    options.open_machine = [](uint64_t) { return std::make_unique<Echo>(); };
    auto node = synod::Handle::start_node(config, options);

    assert(node.submit_once(1, node.new_request_id(1).get().request_id, "a", 1h).get().response == "a!");
    assert(!node.query(1, "").get().response && node.read_index(1).get().index == 1);
    THROWS(REFUSED, "", node.submit(1, "refused").get());
    THROWS(REFUSED, "unknown exception", node.query(1, "?").get());
    THROWS(OTHER, "lacks checkpoint", synod::Future::of(synod_take_checkpoint, node.raw(), 1).get());

    // The callback waits for a future that only its own thread could complete.
    auto blocked = node.subscribe(1, 2).next().then([&](const synod::Future &read) {
        assert(read.get().entries == std::vector{"b!"s});
        node.read_index(1).get();
    });
    assert(node.shared_writer(1).append("b").get().index == 2);
    THROWS(IN_CALLBACK, "deadlock", blocked.get());

    // The client's own callback destroys the client, which ends its other call.
    std::optional client = synod::Handle::open_client(config);
    auto endless = client->subscribe(1, 100).next(1h);
    auto destroyed = client->subscribe(1, 3).next().then([&](const synod::Future &) { client.reset(); });
    auto writer = node.exclusive_writer(1);
    writer.append("c", writer.opened_at().next_index);
    assert(writer.settle() == 1);
    destroyed.get();
    THROWS(STOPPED, "", endless.get());
    writer.truncate(2).get();

    auto last = writer.append("fatal");
    assert(fatal.get_future().get().find("the disk is gone") != std::string::npos);
    node.stop();
    assert(last.is_ready());
    THROWS(STOPPED, "", node.submit(1, ""));
}
