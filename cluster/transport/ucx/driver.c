//go:build ucx

// One thread waits for commands and for the events of UCX. ../rdma/record.go defines the records.
//
// Each channel has a UCP worker of its own. UCX pairs the endpoints of two workers by the order of their
// creation, so with a shared worker, closing one channel could break another.

#define _GNU_SOURCE
#include <errno.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <ucp/api/ucp.h>
#include <unistd.h>

enum { VERSION = 1, SOCKET_FD = 3, ARENA_FD = 4, MAX_CHANNELS = 256, MAX_PARTS = 256, MAX_DATA = 32 << 10 };
enum { OPEN = 1, CONNECT, SEND_EAGER, SEND_RENDEZVOUS, RECEIVE, DESCRIBE, CLOSE };
enum { READY = 16, ANSWER, SENT, RECEIVED, BROKEN, CLOSED };
// A worker that cannot be armed is polled SPINS times, and then once in a millisecond.
enum { SPINS = 16 };

typedef struct {
	uint32_t kind, data_bytes;
	uint64_t channel, number, offset, length;
} record;

typedef struct channel channel;

// A part is one active message. Its number is the header, which UCX reads until the send has ended.
typedef struct {
	channel *owner;
	uint64_t number;
	size_t length;
	void *arrived; // what UCX holds: the data, or for a rendezvous their description
	void *target;  // where the parent wants it
	bool rendezvous;
} part;

struct channel {
	uint64_t id;
	ucp_worker_h worker;
	ucp_ep_h endpoint;
	int fd, spins;
	bool awake, broken, closed;
	uint64_t next; // the number of the next part to fetch
	part in[MAX_PARTS], out[MAX_PARTS];
};

static ucp_context_h context;
static char *arena;
static size_t arena_bytes;
static channel *channels[MAX_CHANNELS];
static int channel_count;
static FILE *events;

static void die(const char *what, const char *why) {
	fflush(stdout);
	fprintf(stderr, "firn-ucx: %s: %s\n", what, why);
	_exit(1);
}

static void must(const char *what, ucs_status_t s) {
	if (s != UCS_OK) die(what, ucs_status_string(s));
}

static void emit(uint32_t kind, uint64_t id, uint64_t number, const void *data, size_t bytes) {
	record r = {.kind = kind, .data_bytes = bytes, .channel = id, .number = number};
	fwrite(&r, sizeof r, 1, events);
	if (bytes > 0) fwrite(data, bytes, 1, events);
}

// failed reports the first error of a channel, and returns whether there has been one.
static bool failed(channel *c, const char *what, ucs_status_t s) {
	if (s != UCS_OK && !c->broken) {
		char text[200];
		snprintf(text, sizeof text, "%s: %s", what, ucs_status_string(s));
		emit(BROKEN, c->id, 0, text, strlen(text));
		c->broken = true;
	}
	return c->broken;
}

static void on_broken(void *arg, ucp_ep_h endpoint, ucs_status_t s) { failed(arg, "connection", s); }

static void on_sent(void *request, ucs_status_t s, void *arg) {
	part *p = arg;
	if (!failed(p->owner, "send", s)) emit(SENT, p->owner->id, p->number, NULL, 0);
	if (request) ucp_request_free(request);
}

static void on_fetched(void *request, ucs_status_t s, size_t length, void *arg) {
	part *p = arg;
	if (!failed(p->owner, "receive", s)) emit(RECEIVED, p->owner->id, p->number, NULL, 0);
	p->owner = NULL;
	if (request) ucp_request_free(request);
}

// incoming returns the slot where a message and its RECEIVE meet, in either order, or NULL if they disagree.
static part *incoming(channel *c, uint64_t number, size_t length) {
	part *p = &c->in[number % MAX_PARTS];
	if (!p->owner) *p = (part){.owner = c, .number = number, .length = length};
	if (number - c->next < MAX_PARTS && p->number == number && p->length == length && length > 0) return p;
	failed(c, "receive", UCS_ERR_OUT_OF_RANGE);
	return NULL;
}

static ucs_status_t on_message(void *arg, const void *header, size_t header_bytes, void *data, size_t length,
                               const ucp_am_recv_param_t *param) {
	channel *c = arg;
	uint64_t number;
	if (header_bytes != sizeof number) failed(c, "receive", UCS_ERR_INVALID_PARAM);
	bool rendezvous = param->recv_attr & UCP_AM_RECV_ATTR_FLAG_RNDV;
	if (!c->broken) {
		memcpy(&number, header, sizeof number);
		part *p = incoming(c, number, length);
		if (p && !p->arrived) {
			p->arrived = data;
			p->rendezvous = rendezvous;
			return UCS_INPROGRESS;
		}
	}
	// To drop a rendezvous, UCX would answer on an endpoint that may be gone. It goes with the worker instead.
	return rendezvous ? UCS_INPROGRESS : UCS_OK;
}

// fetch moves the next part to its target, if both are there.
static bool fetch(channel *c) {
	part *p = &c->in[c->next % MAX_PARTS];
	if (c->broken || !p->owner || p->number != c->next || !p->arrived || !p->target) return false;
	c->next++;
	ucs_status_ptr_t request = NULL;
	if (p->rendezvous) {
		ucp_request_param_t param = {.op_attr_mask = UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA,
		                             .cb.recv_am = on_fetched, .user_data = p};
		request = ucp_am_recv_data_nbx(c->worker, p->arrived, p->target, p->length, &param);
	} else {
		memcpy(p->target, p->arrived, p->length);
		ucp_am_data_release(c->worker, p->arrived);
	}
	if (!UCS_PTR_IS_PTR(request)) on_fetched(NULL, UCS_PTR_STATUS(request), p->length, p);
	return true;
}

static void send_part(channel *c, const record *r) {
	part *p = &c->out[r->number % MAX_PARTS];
	*p = (part){.owner = c, .number = r->number};
	ucp_request_param_t param = {
		.op_attr_mask = UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA | UCP_OP_ATTR_FIELD_FLAGS,
		.cb.send = on_sent, .user_data = p,
		.flags = r->kind == SEND_EAGER ? UCP_AM_SEND_FLAG_EAGER : UCP_AM_SEND_FLAG_RNDV};
	ucs_status_ptr_t request =
		ucp_am_send_nbx(c->endpoint, 0, &p->number, sizeof p->number, arena + r->offset, r->length, &param);
	if (!UCS_PTR_IS_PTR(request)) on_sent(NULL, UCS_PTR_STATUS(request), p);
}

static void open_channel(uint64_t id) {
	channel *c = calloc(1, sizeof *c);
	if (!c || channel_count == MAX_CHANNELS) die("open", "no room for a channel");
	channels[channel_count++] = c;
	c->id = id;
	c->fd = -1;
	ucp_worker_params_t params = {.field_mask = UCP_WORKER_PARAM_FIELD_THREAD_MODE,
	                              .thread_mode = UCS_THREAD_MODE_SINGLE};
	ucp_am_handler_param_t handler = {
		.field_mask = UCP_AM_HANDLER_PARAM_FIELD_ID | UCP_AM_HANDLER_PARAM_FIELD_FLAGS |
		              UCP_AM_HANDLER_PARAM_FIELD_CB | UCP_AM_HANDLER_PARAM_FIELD_ARG,
		.flags = UCP_AM_FLAG_WHOLE_MSG | UCP_AM_FLAG_PERSISTENT_DATA, .cb = on_message, .arg = c};
	ucp_address_t *address;
	size_t bytes;
	if (failed(c, "open", ucp_worker_create(context, &params, &c->worker)) ||
	    failed(c, "open", ucp_worker_set_am_recv_handler(c->worker, &handler)) ||
	    failed(c, "open", ucp_worker_get_efd(c->worker, &c->fd)) ||
	    failed(c, "open", ucp_worker_get_address(c->worker, &address, &bytes)))
		return;
	emit(ANSWER, id, 0, address, bytes);
	ucp_worker_release_address(c->worker, address);
}

// With UCP_ERR_HANDLING_MODE_PEER, UCX copies every rendezvous through its own buffers, unless the device can revoke
// a key. The parent does that mode's work instead: it limits every wait, and keeps the buffers of broken transfers.
static void connect_channel(channel *c, const void *address) {
	ucp_ep_params_t params = {
		.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS | UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE |
		              UCP_EP_PARAM_FIELD_ERR_HANDLER,
		.address = address, .err_mode = UCP_ERR_HANDLING_MODE_NONE, .err_handler = {on_broken, c}};
	failed(c, "connect", ucp_ep_create(c->worker, &params, &c->endpoint));
}

static void describe(channel *c) {
	char text[MAX_DATA] = "";
	FILE *f = fmemopen(text, sizeof text - 1, "w");
	if (!f) die("describe", strerror(errno));
	ucp_ep_print_info(c->endpoint, f);
	fclose(f);
	emit(ANSWER, c->id, 0, text, strlen(text));
}

static void close_channel(channel *c) {
	for (part *p = c->in; p < c->in + MAX_PARTS; p++)
		if (p->owner && p->arrived && !p->rendezvous) ucp_am_data_release(c->worker, p->arrived);
	if (c->worker) ucp_worker_destroy(c->worker);
	emit(CLOSED, c->id, 0, NULL, 0);
	free(c);
}

static void execute(const record *r, const void *data) {
	if (r->offset > arena_bytes || r->length > arena_bytes - r->offset) die("command", "outside the arena");
	if (r->kind == OPEN) open_channel(r->channel);
	channel *c = NULL;
	for (int i = 0; i < channel_count && !c; i++)
		if (channels[i]->id == r->channel) c = channels[i];
	if (!c || (c->broken && r->kind != CLOSE)) return;
	c->awake = true;
	part *p;
	switch (r->kind) {
	case CONNECT: connect_channel(c, data); break;
	case SEND_EAGER:
	case SEND_RENDEZVOUS: send_part(c, r); break;
	case RECEIVE:
		if ((p = incoming(c, r->number, r->length))) p->target = arena + r->offset;
		break;
	case DESCRIBE: describe(c); break;
	case CLOSE: c->broken = c->closed = true; break;
	}
}

static void read_commands(void) {
	static char buffer[2 * MAX_DATA];
	static size_t have;
	ssize_t n = read(SOCKET_FD, buffer + have, sizeof buffer - have);
	if (n < 0 && errno == EINTR) return;
	if (n <= 0) _exit(0);
	have += n;
	size_t at = 0;
	for (record r; have - at >= sizeof r; at += sizeof r + r.data_bytes) {
		memcpy(&r, buffer + at, sizeof r);
		if (r.data_bytes > MAX_DATA) die("command", "too long");
		if (have - at < sizeof r + r.data_bytes) break;
		execute(&r, buffer + at + sizeof r);
	}
	have -= at;
	memmove(buffer, buffer + at, have);
}

// progress lets a worker work. It stays awake unless its descriptor will announce the next event.
static void progress(channel *c) {
	for (int turn = 0; turn < MAX_PARTS && (fetch(c) || ucp_worker_progress(c->worker)); turn++) c->spins = 0;
	c->awake = fetch(c) || ucp_worker_arm(c->worker) != UCS_OK;
	if (!c->awake) c->spins = 0;
	else if (c->spins < SPINS) c->spins++;
}

static void start(void) {
	struct stat socket, memory;
	if (fstat(SOCKET_FD, &socket) || !S_ISSOCK(socket.st_mode) || fstat(ARENA_FD, &memory))
		die("not for direct use", "firn starts this program if it is given --rdma");
	// The parent decides when this process ends. A crash is expected, and a core would hold users' data.
	signal(SIGINT, SIG_IGN);
	signal(SIGTERM, SIG_IGN);
	signal(SIGABRT, SIG_DFL);
	signal(SIGSEGV, SIG_DFL);
	setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0});
	setlinebuf(stdout);
	arena_bytes = memory.st_size;
	arena = mmap(NULL, arena_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, ARENA_FD, 0);
	if (arena == MAP_FAILED || !(events = fdopen(SOCKET_FD, "w"))) die("start", strerror(errno));
	madvise(arena, arena_bytes, MADV_DONTDUMP);

	ucp_params_t params = {.field_mask = UCP_PARAM_FIELD_FEATURES, .features = UCP_FEATURE_AM | UCP_FEATURE_WAKEUP};
	must("start UCX", ucp_init(&params, NULL, &context));
	ucp_mem_map_params_t map = {.field_mask = UCP_MEM_MAP_PARAM_FIELD_ADDRESS | UCP_MEM_MAP_PARAM_FIELD_LENGTH,
	                            .address = arena, .length = arena_bytes};
	ucp_mem_h registration;
	must("register the arena", ucp_mem_map(context, &map, &registration));
	emit(READY, 0, VERSION, NULL, 0);
}

void firn_ucx_main(void) {
	start();
	struct pollfd fds[1 + MAX_CHANNELS] = {{.fd = SOCKET_FD, .events = POLLIN}};
	for (;;) {
		int timeout = -1;
		for (int i = 0; i < channel_count;) {
			channel *c = channels[i];
			if (c->closed) {
				close_channel(c);
				channels[i] = channels[--channel_count];
				continue;
			}
			if (c->broken) c->awake = false;
			if (c->awake) progress(c);
			if (c->awake && timeout != 0) timeout = c->spins < SPINS ? 0 : 1;
			fds[++i] = (struct pollfd){.fd = c->awake || c->broken ? -1 : c->fd, .events = POLLIN};
		}
		if (fflush(events)) _exit(0);
		if (poll(fds, 1 + channel_count, timeout) < 0) {
			if (errno == EINTR) continue;
			die("poll", strerror(errno));
		}
		for (int i = 0; i < channel_count; i++)
			if (fds[1 + i].revents) channels[i]->awake = true;
		if (fds[0].revents) read_commands();
	}
}
