// Synod for C++17 and later: ownership, exceptions, futures, and a base class for state machines.
//
// Each method has the rules of the function that it wraps in synod.h. For the other functions, use raw() and check():
//     synod::check(synod_create_group(handle.raw(), 100, 0));
#ifndef SYNOD_HPP
#define SYNOD_HPP

#include <algorithm>
#include <array>
#include <chrono>
#include <cstdio>
#include <functional>
#include <future>
#include <memory>
#include <mutex>
#include <optional>
#include <stdexcept>
#include <string>
#include <string_view>
#include <thread>
#include <vector>

#include "synod.h"

namespace synod {

struct Error : std::runtime_error {
    explicit Error(const synod_error &error)
        : std::runtime_error(error.message), code(error.code), may_have_taken_effect(error.may_have_taken_effect) {}

    uint32_t code;  // A synod_code.
    bool may_have_taken_effect;
};

namespace detail {

template <auto free>
struct Deleter {
    template <class T>
    void operator()(T *object) const { free(object); }
};

template <class T, auto free>
using Owned = std::unique_ptr<T, Deleter<free>>;

inline std::string_view view(synod_bytes bytes) { return {bytes.data, bytes.size}; }

// No exception may unwind into the library.
template <class Body>
synod_error *guard(Body &&body) noexcept {
    try {
        body();
        return nullptr;
    } catch (const std::exception &exception) {
        return synod_error_new(exception.what());
    } catch (...) {
        return synod_error_new("a callback has thrown an unknown exception");
    }
}

// For an error that has no caller to go to.
inline void report(synod_error *error) noexcept {
    if (error) std::fprintf(stderr, "synod: a callback has failed: %s\n", error->message);
    synod_error_free(error);
}

}  // namespace detail

// Frees and throws the error that a function of synod.h has returned, if any.
inline void check(synod_error *error) {
    if (detail::Owned<synod_error, synod_error_free> owned{error}) throw Error(*owned);
}

// Any std::chrono duration. The default is 30 s.
struct Timeout {
    Timeout() = default;
    template <class Rep, class Period>
    Timeout(std::chrono::duration<Rep, Period> time)
        : ms(uint32_t(std::clamp<double>(std::chrono::duration<double, std::milli>(time).count(), 1, UINT32_MAX))) {}

    uint32_t ms = 0;
};

// A copy of a synod_result.
struct Result {
    explicit Result(const synod_result &of)
        : index(of.index), first_index(of.first_index), next_index(of.next_index), writer_epoch(of.writer_epoch),
          is_sealed(of.is_sealed), request_id(of.request_id) {
        if (of.has_response) response = detail::view(of.response);
        for (size_t i = 0; i < of.entry_count; i++) entries.emplace_back(detail::view(of.entries[i]));
    }

    uint64_t index, first_index, next_index, writer_epoch;
    bool is_sealed;
    std::optional<std::string> response;
    std::vector<std::string> entries;
    synod_request_id request_id;
};

// The outcome of an accepted call; a rejected call throws at once. Destroying a future neither waits nor cancels.
class Future {
public:
    // Starts a function of synod.h whose last parameter is a synod_completion.
    template <class Function, class... Arguments>
    static Future of(Function function, Arguments... arguments) {
        Future future;
        auto context = std::make_unique<Future>(future);
        check(function(arguments..., synod_then(complete, context.get())));
        (void)context.release();
        return future;
    }

    bool is_ready() const { return state_->outcome.wait_for(std::chrono::seconds(0)) == std::future_status::ready; }

    // Waits for the result, or throws the call's Error.
    Result get() const {
        if (!is_ready()) check(synod_may_block());
        return state_->outcome.get();
    }

    // Calls `next(future)` once this future is ready: on the callback thread, or now. The returned future has the
    // exception of `next`, if any.
    template <class Next>
    std::future<void> then(Next next) const {
        std::packaged_task<void(const Future &)> task(std::move(next));
        auto done = task.get_future();
        if (std::lock_guard lock(state_->mutex); !is_ready()) {
            state_->waiting.push_back(std::move(task));
            return done;
        }
        task(*this);
        return done;
    }

private:
    struct State {
        std::promise<Result> promise;
        const std::shared_future<Result> outcome = promise.get_future();
        std::mutex mutex;
        std::vector<std::packaged_task<void(const Future &)>> waiting;
    };

    Future() : state_(std::make_shared<State>()) {}

    static void complete(void *context, const synod_error *error, const synod_result *result) noexcept {
        std::unique_ptr<Future> future(static_cast<Future *>(context));
        State &state = *future->state_;
        try {
            if (error) throw Error(*error);
            state.promise.set_value(Result(*result));
        } catch (...) {
            state.promise.set_exception(std::current_exception());
        }
        std::unique_lock lock(state.mutex);
        auto waiting = std::move(state.waiting);
        lock.unlock();
        for (auto &task : waiting) task(*future);
    }

    std::shared_ptr<State> state_;
};

class Config {
public:
    explicit Config(const char *file = nullptr) {
        synod_config *config;
        check(synod_config_new(file, &config));
        raw_.reset(config);
    }

    Config &set(const std::string &key, const std::string &value) {
        check(synod_config_set(raw_.get(), key.c_str(), value.c_str()));
        return *this;
    }

    const synod_config *raw() const { return raw_.get(); }

private:
    detail::Owned<synod_config, synod_config_free> raw_;
};

// Committed entries, borrowed during StateMachine::apply.
class Batch {
public:
    Batch(uint64_t first_index, const synod_bytes *entries, size_t count, synod_responder *responder)
        : first_index_(first_index), entries_(entries), count_(count), responder_(responder) {}

    uint64_t first_index() const { return first_index_; }
    uint64_t last_index() const { return first_index_ + count_ - 1; }
    size_t size() const { return count_; }
    std::string_view operator[](size_t position) const { return detail::view(entries_[position]); }

    void respond(size_t position, std::string_view response) const {
        check(synod_respond(responder_, position, response.data(), response.size()));
    }

private:
    uint64_t first_index_;
    const synod_bytes *entries_;
    size_t count_;
    synod_responder *responder_;
};

// See synod_machine. An exception becomes the error of its callback.
class StateMachine {
public:
    using Response = std::optional<std::string>;
    using Uid = std::array<uint8_t, 16>;
    using WriteCheckpoint = std::function<void(const std::string &directory)>;

    // The optional methods that a subclass implements; combine them with `|`.
    enum Features : unsigned {
        Checkpoints = 1,    // restore, and checkpoint or background_checkpoint
        OnDisk = 2,         // no periodic checkpoints, since durable_index lets the log be trimmed
        BeforePropose = 4,  // before_propose
        StoresUid = 8       // store_uid and stored_uid
    };

    explicit StateMachine(unsigned features = 0) : features_(features) {}
    virtual ~StateMachine() = default;

    virtual void apply(const Batch &batch) = 0;
    virtual Response query(std::string_view /*request*/) const { throw lacks("query"); }
    virtual void checkpoint(const std::string & /*directory*/) { throw lacks("checkpoint"); }
    // Replaces a slow `checkpoint`. The returned function owns an immutable view of the state, and creates the directory
    // on another thread while entries are applied.
    virtual WriteCheckpoint background_checkpoint() { return nullptr; }
    virtual void restore(uint64_t /*index*/, const std::string & /*directory*/) { throw lacks("restore"); }
    virtual uint64_t durable_index() const noexcept { return 0; }
    virtual void store_uid(const Uid & /*uid*/) { throw lacks("store_uid"); }
    virtual std::optional<Uid> stored_uid() const noexcept { return std::nullopt; }
    virtual void dropped() noexcept {}
    virtual Response before_propose(std::string_view /*entry*/) const { return std::nullopt; }

private:
    friend class Handle;

    static std::logic_error lacks(const std::string &name) { return std::logic_error("the state machine lacks " + name); }
    static StateMachine &self(void *state) { return *static_cast<StateMachine *>(state); }

    template <auto method>
    static synod_error *serve(void *state, synod_bytes request, synod_responder *responder) {
        return detail::guard([&] {
            if (auto response = (self(state).*method)(detail::view(request)))
                check(synod_respond(responder, 0, response->data(), response->size()));
        });
    }

    const synod_machine *table() noexcept {
        table_.struct_size = sizeof table_;
        table_.state = this;
        table_.destroy = [](void *state) { delete &self(state); };
        table_.dropped = [](void *state) { self(state).dropped(); };
        table_.query = serve<&StateMachine::query>;
        table_.apply = [](void *state, uint64_t first, const synod_bytes *entries, size_t count, synod_responder *to) {
            return detail::guard([&] { self(state).apply(Batch(first, entries, count, to)); });
        };
        if (features_ & Checkpoints) {
            table_.checkpoint = [](void *state, const char *directory) {
                return detail::guard([&] { self(state).checkpoint(directory); });
            };
            table_.snapshot = [](void *state, void **snapshot) {
                return detail::guard([&] {
                    if (auto write = self(state).background_checkpoint()) *snapshot = new WriteCheckpoint(std::move(write));
                });
            };
            table_.write_snapshot = [](void *snapshot, const char *directory) {
                return detail::guard([&] { (*static_cast<WriteCheckpoint *>(snapshot))(directory); });
            };
            table_.free_snapshot = [](void *snapshot) { delete static_cast<WriteCheckpoint *>(snapshot); };
            table_.restore = [](void *state, uint64_t index, const char *directory) {
                return detail::guard([&] { self(state).restore(index, directory); });
            };
        }
        // The callback turns periodic checkpoints off. An empty state may be in memory and need them; on disk they are safe.
        if (features_ & OnDisk || !(features_ & Checkpoints) || durable_index() > 0)
            table_.durable_index = [](void *state) { return self(state).durable_index(); };
        if (features_ & BeforePropose) table_.before_propose = serve<&StateMachine::before_propose>;
        if (features_ & StoresUid) {
            table_.store_uid = [](void *state, const uint8_t *bytes) {
                Uid uid;
                std::copy_n(bytes, uid.size(), uid.begin());
                return detail::guard([&] { self(state).store_uid(uid); });
            };
            table_.stored_uid = [](void *state, uint8_t *bytes) {
                auto uid = self(state).stored_uid();
                if (uid) std::copy(uid->begin(), uid->end(), bytes);
                return uid.has_value();
            };
        }
        return &table_;
    }

    unsigned features_;
    synod_machine table_{};
};

// See synod_options. Exceptions of on_event and on_fatal are printed to standard error.
struct Options {
    std::function<std::unique_ptr<StateMachine>(uint64_t group)> open_machine;
    size_t apply_threads = 0;
    std::function<void(const synod_event &event)> on_event;
    std::function<void(const char *reason)> on_fatal;
    std::string staging_dir;
};

class Writer {
public:
    explicit Writer(synod_writer *raw) : raw_(raw) {}

    Result opened_at() const {
        synod_result *bounds;
        check(synod_writer_opened_at(raw(), &bounds));
        return Result(*detail::Owned<synod_result, synod_result_free>(bounds));
    }

    Future append(std::string_view entry, uint64_t expected_index = 0) const {
        return Future::of(synod_writer_append, raw(), expected_index, entry.data(), entry.size());
    }

    uint64_t settle() const {
        uint64_t count;
        check(synod_writer_settle(raw(), &count));
        return count;
    }

    Future truncate(uint64_t before) const { return Future::of(synod_writer_truncate, raw(), before); }
    const synod_writer *raw() const { return raw_.get(); }

private:
    detail::Owned<synod_writer, synod_writer_free> raw_;
};

class Subscription {
public:
    explicit Subscription(synod_subscription *raw) : raw_(raw) {}

    Future next(Timeout timeout = {}) const { return Future::of(synod_subscription_next, raw_.get(), timeout.ms); }

private:
    detail::Owned<synod_subscription, synod_subscription_free> raw_;
};

// A copy of a synod_group_status.
struct GroupStatus {
    explicit GroupStatus(const synod_group_status &of)
        : group(of.group), leader(of.leader), term(of.term), first_index(of.first_index),
          commit_index(of.commit_index), applied_index(of.applied_index), log_bytes(of.log_bytes), state(of.state) {
        for (size_t i = 0; i < of.follower_count; i++) followers.push_back(*of.followers[i]);
    }

    uint64_t group, leader, term, first_index, commit_index, applied_index, log_bytes;
    uint32_t state;  // A synod_group_state.
    std::vector<synod_follower_status> followers;
};

// A node or a client. The destructor stops it; inside a callback, on another thread.
class Handle {
public:
    static void init_node(const Config &config, synod_origin origin) { check(synod_node_init(config.raw(), origin)); }

    static void init_node_auto(const Config &config, Timeout timeout = {}) {
        check(synod_node_init_auto(config.raw(), timeout.ms));
    }

    static Handle start_node(const Config &config, Options options = {}) {
        Handle handle;
        Options &kept = handle.state_->options = std::move(options);
        synod_options table{};
        table.struct_size = sizeof table;
        table.context = &kept;
        table.apply_threads = kept.apply_threads;
        table.staging_dir = kept.staging_dir.empty() ? nullptr : kept.staging_dir.c_str();
        if (kept.open_machine) table.open_machine = open_machine;
        if (kept.on_event) table.on_event = on_event;
        if (kept.on_fatal) table.on_fatal = on_fatal;
        check(synod_node_start(config.raw(), &table, &handle.state_->raw));
        return handle;
    }

    static Handle open_client(const Config &config) {
        Handle handle;
        check(synod_client_open(config.raw(), &handle.state_->raw));
        return handle;
    }

    Handle(Handle &&) = default;
    // Until the handle has stopped, callbacks may still use this object.
    ~Handle() { synod_error_free(synod_stop(raw())); }

    Handle &operator=(Handle &&other) noexcept {
        if (this != &other) synod_error_free(synod_stop(raw()));
        state_ = std::move(other.state_);
        return *this;
    }

    Future submit(uint64_t group, std::string_view entry, Timeout timeout = {}) const {
        return Future::of(synod_submit, raw(), group, entry.data(), entry.size(), timeout.ms);
    }

    Future new_request_id(uint64_t group, Timeout timeout = {}) const {
        return Future::of(synod_new_request_id, raw(), group, timeout.ms);
    }

    Future submit_once(uint64_t group, synod_request_id id, std::string_view entry, Timeout timeout = {}) const {
        return Future::of(synod_submit_once, raw(), group, id, entry.data(), entry.size(), timeout.ms);
    }

    Future query(uint64_t group, std::string_view request, Timeout timeout = {},
                 synod_consistency consistency = SYNOD_LINEARIZABLE) const {
        return Future::of(synod_query, raw(), group, consistency, request.data(), request.size(), timeout.ms);
    }

    Future read_index(uint64_t group, Timeout timeout = {}, synod_consistency consistency = SYNOD_LINEARIZABLE) const {
        return Future::of(synod_read_index, raw(), group, consistency, timeout.ms);
    }

    Writer shared_writer(uint64_t group, Timeout timeout = {}) const { return open_writer(group, false, timeout); }
    Writer exclusive_writer(uint64_t group, Timeout timeout = {}) const { return open_writer(group, true, timeout); }

    Subscription subscribe(uint64_t group, uint64_t from_index) const {
        synod_subscription *subscription;
        check(synod_subscribe(raw(), group, from_index, &subscription));
        return Subscription(subscription);
    }

    std::vector<GroupStatus> status() const {
        synod_result *result;
        check(synod_status(raw(), &result));
        detail::Owned<synod_result, synod_result_free> owned(result);
        std::vector<GroupStatus> groups;
        for (size_t i = 0; i < result->group_count; i++) groups.emplace_back(*result->groups[i]);
        return groups;
    }

    void stop() const { check(synod_stop(raw())); }
    const synod_handle *raw() const { return state_ ? state_->raw : nullptr; }

private:
    struct State {
        synod_handle *raw = nullptr;
        Options options;
    };

    static void destroy(State *state) noexcept {
        detail::Owned<synod_error, synod_error_free> error(synod_handle_free(state->raw));
        if (!error) return delete state;
        if (error->code != SYNOD_ERROR_IN_CALLBACK) return detail::report(error.release());
        detail::report(detail::guard([&] { std::thread(destroy, state).detach(); }));
    }

    static synod_error *open_machine(void *options, uint64_t group, const synod_machine **table) {
        return detail::guard([&] {
            if (auto machine = static_cast<Options *>(options)->open_machine(group)) *table = machine.release()->table();
        });
    }

    static void on_event(void *options, const synod_event *event) {
        detail::report(detail::guard([&] { static_cast<Options *>(options)->on_event(*event); }));
    }

    static void on_fatal(void *options, const char *reason) {
        detail::report(detail::guard([&] { static_cast<Options *>(options)->on_fatal(reason); }));
    }

    Handle() : state_(new State) {}

    Writer open_writer(uint64_t group, bool is_exclusive, Timeout timeout) const {
        synod_writer *writer;
        check(synod_writer_open(raw(), group, is_exclusive, timeout.ms, &writer));
        return Writer(writer);
    }

    detail::Owned<State, destroy> state_;
};

}  // namespace synod

#endif
