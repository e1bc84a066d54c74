// The Python module ps.transport._fabric: one-sided RDMA reads through libfabric.
#include <nanobind/nanobind.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>
#include <poll.h>
#include <rdma/fabric.h>
#include <rdma/fi_cm.h>
#include <rdma/fi_domain.h>
#include <rdma/fi_endpoint.h>
#include <rdma/fi_errno.h>
#include <rdma/fi_rma.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstring>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <stdexcept>
#include <string>
#include <thread>
#include <tuple>
#include <vector>

namespace nb = nanobind;

namespace ps {

using Clock = std::chrono::steady_clock;
constexpr auto POST_TIMEOUT = std::chrono::seconds(5);  // for a request that makes no progress
constexpr uint32_t API_VERSION = FI_VERSION(1, 17);

// Registered memory must fill whole pages, because fork-safe mode hides those pages from child processes.
struct alignas(4096) FlagPage {
    uint64_t flags[512];
};

// A remote byte range that remains to be read, and its local destination.
struct Transfer {
    char* local;
    size_t remaining;
    uint64_t remote, key;
};

struct ReadRequest;

// One posted fi_read. The provider uses `context` as scratch space and returns its address on completion.
struct Operation {
    fi_context2 context;
    ReadRequest* read;
};

// Reads one message's buffers, and then the sender's revocation flag, which is 0 unless they may have been reused.
struct ReadRequest {
    uint64_t id;
    fi_addr_t peer;
    std::deque<Transfer> transfers;
    Transfer flag;
    uint64_t* slot = nullptr;  // receives the flag after all buffers have arrived
    Clock::time_point deadline = Clock::now() + POST_TIMEOUT;  // for posting the remaining transfers
    std::deque<Operation> operations;
    size_t in_flight = 0;  // posted operations that have not completed
    int error = 0;
};

class Fabric {
public:
    explicit Fabric(const std::string& provider) {
        fi_info* hints = fi_allocinfo();
        hints->caps = FI_MSG | FI_RMA;
        hints->mode = FI_CONTEXT | FI_CONTEXT2;
        hints->ep_attr->type = FI_EP_RDM;
        hints->domain_attr->mr_mode = FI_MR_LOCAL | FI_MR_VIRT_ADDR | FI_MR_ALLOCATED | FI_MR_PROV_KEY | FI_MR_ENDPOINT;
        hints->domain_attr->threading = FI_THREAD_SAFE;
        hints->fabric_attr->prov_name = strdup(provider.c_str());
        const int r = fi_getinfo(API_VERSION, nullptr, nullptr, 0, hints, &info_);
        fi_freeinfo(hints);
        check(r, "fi_getinfo");
        try {
            check(fi_fabric(info_->fabric_attr, &fabric_, nullptr), "fi_fabric");
            check(fi_domain(fabric_, info_, &domain_, nullptr), "fi_domain");
            open_completion_queue();
            fi_av_attr av{};
            av.type = FI_AV_TABLE;
            check(fi_av_open(domain_, &av, &av_, nullptr), "fi_av_open");
            check(fi_endpoint(domain_, info_, &ep_, nullptr), "fi_endpoint");
            check(fi_ep_bind(ep_, &av_->fid, 0), "fi_ep_bind");
            check(fi_ep_bind(ep_, &cq_->fid, FI_SEND | FI_RECV), "fi_ep_bind");
            check(fi_enable(ep_), "fi_enable");
            wake_fd_ = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
            completion_fd_ = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
            if (wake_fd_ < 0 || completion_fd_ < 0)
                throw std::runtime_error("Cannot create an eventfd. Check `ulimit -n`.");
            add(reinterpret_cast<uint64_t>(flag_page_.get()), sizeof(FlagPage));
            for (uint64_t& flag : flag_page_->flags) slots_.push_back(&flag);
            thread_ = std::thread([this] { run(); });
        } catch (...) {
            close_all();
            throw;
        }
    }

    ~Fabric() { close(); }

    void close() {
        if (getpid() != pid_) {  // a forked child has no progress thread and must not close its parent's resources
            if (thread_.joinable()) new std::thread(std::move(thread_));
            return;
        }
        if (thread_.joinable()) {
            stopping_ = true;
            notify(wake_fd_);
            thread_.join();
        }
        close_all();
    }

    nb::bytes name() {
        char text[256];
        size_t size = sizeof text;
        check(fi_getname(&ep_->fid, text, &size), "fi_getname");
        return nb::bytes(text, size);
    }

    uint64_t connect(const nb::bytes& name) {
        fi_addr_t peer;
        if (fi_av_insert(av_, name.c_str(), 1, &peer, 0, nullptr) != 1)
            throw std::runtime_error("The peer's address is not valid for this libfabric provider.");
        return peer;
    }

    // Registers local memory as a source for remote reads and a destination for local ones.
    void add(uint64_t address, size_t size) {
        const std::lock_guard guard(lock_);
        memory_[address] = {size, register_memory(address, size)};
    }

    // Returns the remote key and remote address with which peers can read a registered local address.
    std::tuple<uint64_t, uint64_t> place(uint64_t address) {
        const std::lock_guard guard(lock_);
        auto [base, region] = *std::prev(memory_.upper_bound(address));
        return {fi_mr_key(region.mr), info_->domain_attr->mr_mode & FI_MR_VIRT_ADDR ? address : address - base};
    }

    // Queues a read. Each transfer is (local address, size, remote address, key); `flag` is (remote address, key).
    void read(uint64_t id, uint64_t peer,
              const std::vector<std::tuple<uint64_t, size_t, uint64_t, uint64_t>>& transfers,
              std::tuple<uint64_t, uint64_t> flag) {
        auto request = std::make_unique<ReadRequest>();
        request->id = id;
        request->peer = peer;
        for (auto [local, size, remote, key] : transfers)
            request->transfers.push_back({reinterpret_cast<char*>(local), size, remote, key});
        request->flag = {nullptr, sizeof(uint64_t), std::get<0>(flag), std::get<1>(flag)};
        {
            const std::lock_guard guard(lock_);
            waiting_.push_back(std::move(request));
        }
        notify(wake_fd_);
    }

    int fileno() const { return completion_fd_; }

    // Returns and clears the completed reads, as (id, error message or "").
    std::vector<std::tuple<uint64_t, std::string>> done() {
        uint64_t count;
        (void)!::read(completion_fd_, &count, sizeof count);
        const std::lock_guard guard(lock_);
        return std::exchange(done_, {});
    }

private:
    void check(long r, const char* what) {
        if (r < 0) throw std::runtime_error(std::string(what) + ": " + fi_strerror(static_cast<int>(-r)));
    }

    // Leaves `cq_fd_` at -1 if the provider has no file descriptor to wait on, as with EFA in most configurations.
    void open_completion_queue() {
        fi_cq_attr attr{};
        attr.format = FI_CQ_FORMAT_CONTEXT;
        attr.size = 1024;
        attr.wait_obj = FI_WAIT_FD;
        fid_cq* cq;
        if (fi_cq_open(domain_, &attr, &cq, nullptr) < 0) {
            attr.wait_obj = FI_WAIT_NONE;
            check(fi_cq_open(domain_, &attr, &cq, nullptr), "fi_cq_open");
        } else if (fi_control(&cq->fid, FI_GETWAIT, &cq_fd_) < 0) {
            cq_fd_ = -1;
        }
        cq_ = cq;
    }

    fid_mr* register_memory(uint64_t address, size_t size) {
        fid_mr* mr;
        auto* start = reinterpret_cast<void*>(address);
        check(fi_mr_reg(domain_, start, size, FI_READ | FI_REMOTE_READ, 0, ++last_key_, 0, &mr, nullptr), "fi_mr_reg");
        if (info_->domain_attr->mr_mode & FI_MR_ENDPOINT) {
            check(fi_mr_bind(mr, &ep_->fid, 0), "fi_mr_bind");
            check(fi_mr_enable(mr), "fi_mr_enable");
        }
        return mr;
    }

    static void notify(int fd) {
        const uint64_t increment = 1;
        (void)!::write(fd, &increment, sizeof increment);
    }

    void* local_descriptor(const char* local) {
        const std::lock_guard guard(lock_);
        auto next = memory_.upper_bound(reinterpret_cast<uint64_t>(local));
        return next == memory_.begin() ? nullptr : fi_mr_desc(std::prev(next)->second.mr);
    }

    // Once a request has no operations in flight, queues the read of its revocation flag or reports its result.
    void advance(ReadRequest* request) {
        if (request->in_flight || (!request->transfers.empty() && !request->error)) return;
        if (!request->error && !request->slot) {
            if (slots_.empty()) {
                request->error = FI_ENOMEM;
            } else {
                request->slot = slots_.back();
                slots_.pop_back();
                *request->slot = 1;
                request->flag.local = reinterpret_cast<char*>(request->slot);
                request->transfers.push_back(request->flag);
                request->deadline = Clock::now() + POST_TIMEOUT;
                posting_.push_back(request);
                return;
            }
        }
        std::string reason = request->error ? fi_strerror(request->error) : *request->slot ? "revoked by sender" : "";
        if (request->slot) slots_.push_back(request->slot);
        const std::lock_guard guard(lock_);
        done_.emplace_back(request->id, std::move(reason));
        reading_.erase(request);
        notify(completion_fd_);
    }

    // Posts as many operations as the provider accepts.
    void post() {
        {
            const std::lock_guard guard(lock_);
            for (; !waiting_.empty(); waiting_.pop_front()) {
                ReadRequest* request = waiting_.front().get();
                reading_[request] = std::move(waiting_.front());
                posting_.push_back(request);
            }
        }
        // A request to an unreachable peer must not block the others.
        for (ReadRequest* request : std::exchange(posting_, {}))
            if (try_post(request))
                advance(request);
            else
                posting_.push_back(request);
    }

    // Posts a request's transfers. Returns false if the provider is busy and the rest must be retried.
    bool try_post(ReadRequest* request) {
        while (!request->transfers.empty() && !request->error) {
            Transfer& transfer = request->transfers.front();
            const size_t size = std::min(transfer.remaining, info_->ep_attr->max_msg_size);
            Operation& operation = request->operations.emplace_back(Operation{{}, request});
            const ssize_t r = fi_read(ep_, transfer.local, size, local_descriptor(transfer.local), request->peer,
                                      transfer.remote, transfer.key, &operation.context);
            if (r < 0) {
                request->operations.pop_back();
                if (r == -FI_EAGAIN && Clock::now() < request->deadline) return false;
                request->error = r == -FI_EAGAIN ? FI_ETIMEDOUT : static_cast<int>(-r);
                break;
            }
            ++request->in_flight;
            request->deadline = Clock::now() + POST_TIMEOUT;
            transfer.local += size;
            transfer.remote += size;
            transfer.remaining -= size;
            if (!transfer.remaining) request->transfers.pop_front();
        }
        return true;
    }

    void run() {
        while (!stopping_) {
            post();
            fi_cq_entry entries[16];
            const ssize_t r = fi_cq_read(cq_, entries, 16);
            for (ssize_t i = 0; i < r; ++i) on_completion(entries[i].op_context, 0);
            if (r == -FI_EAVAIL) {
                fi_cq_err_entry error{};
                if (fi_cq_readerr(cq_, &error, 0) > 0)
                    on_completion(error.op_context, error.err ? error.err : FI_EOTHER);
            }
            if (r <= 0 && r != -FI_EAVAIL) wait_for_work();
        }
    }

    // Sleeps until there may be a completion or a new request.
    void wait_for_work() {
        // Retry soon while connecting or while the provider is full.
        long timeout_us = posting_.empty() ? 100'000 : 1000;
        if (cq_fd_ < 0) {
            // Poll even when idle: some providers serve a peer's reads only while the completion queue is being read.
            timeout_us = reading_.empty() ? 1000 : 20;
        } else if (fid* queue = &cq_->fid; fi_trywait(fabric_, &queue, 1) != FI_SUCCESS) {
            return;
        }
        pollfd fds[] = {{cq_fd_, POLLIN, 0}, {wake_fd_, POLLIN, 0}};  // a negative descriptor is ignored
        const timespec timeout{0, timeout_us * 1000};
        ppoll(fds, 2, &timeout, nullptr);
        uint64_t count;
        (void)!::read(wake_fd_, &count, sizeof count);
    }

    void on_completion(void* context, int error) {
        if (!context) return;
        ReadRequest* request = reinterpret_cast<Operation*>(context)->read;
        --request->in_flight;
        request->deadline = Clock::now() + POST_TIMEOUT;
        if (error) request->error = error;
        if (std::find(posting_.begin(), posting_.end(), request) == posting_.end()) advance(request);
    }

    void close_all() {
        for (auto& [address, region] : memory_) fi_close(&region.mr->fid);
        memory_.clear();
        for (fid* handle : {ep_ ? &ep_->fid : nullptr, cq_ ? &cq_->fid : nullptr, av_ ? &av_->fid : nullptr,
                            domain_ ? &domain_->fid : nullptr, fabric_ ? &fabric_->fid : nullptr})
            if (handle) fi_close(handle);
        ep_ = nullptr, cq_ = nullptr, av_ = nullptr, domain_ = nullptr, fabric_ = nullptr;
        for (int* fd : {&wake_fd_, &completion_fd_})
            if (*fd >= 0) ::close(std::exchange(*fd, -1));
        if (info_) fi_freeinfo(std::exchange(info_, nullptr));
    }

    struct MemoryRegion {
        size_t size;
        fid_mr* mr;
    };

    fi_info* info_ = nullptr;
    fid_fabric* fabric_ = nullptr;
    fid_domain* domain_ = nullptr;
    fid_cq* cq_ = nullptr;
    fid_av* av_ = nullptr;
    fid_ep* ep_ = nullptr;
    int cq_fd_ = -1, wake_fd_ = -1, completion_fd_ = -1;
    uint64_t last_key_ = 0;
    const pid_t pid_ = getpid();
    const std::unique_ptr<FlagPage> flag_page_ = std::make_unique<FlagPage>();
    std::vector<uint64_t*> slots_;  // unused flags of `flag_page_`; owned by the progress thread
    std::mutex lock_;  // guards the members below, except `posting_`, which the progress thread owns
    std::map<uint64_t, MemoryRegion> memory_;
    std::deque<std::unique_ptr<ReadRequest>> waiting_;
    std::map<ReadRequest*, std::unique_ptr<ReadRequest>> reading_;
    std::vector<ReadRequest*> posting_;
    std::vector<std::tuple<uint64_t, std::string>> done_;
    std::atomic<bool> stopping_ = false;
    std::thread thread_;
};

}  // namespace ps

NB_MODULE(_fabric, m) {
    using ps::Fabric;
    if (const uint32_t version = fi_version(); version < ps::API_VERSION)  // fi_getinfo would only report ENOSYS
        throw std::runtime_error("found libfabric " + std::to_string(FI_MAJOR(version)) + "." +
                                 std::to_string(FI_MINOR(version)));
    nb::class_<Fabric>(m, "Fabric")
        .def(nb::init<const std::string&>(), nb::arg("provider"))
        .def_prop_ro("name", &Fabric::name)
        .def("connect", &Fabric::connect)
        .def("add", &Fabric::add, nb::call_guard<nb::gil_scoped_release>())
        .def("place", &Fabric::place)
        .def("read", &Fabric::read)
        .def("fileno", &Fabric::fileno)
        .def("done", &Fabric::done)
        .def("close", &Fabric::close, nb::call_guard<nb::gil_scoped_release>());
}
