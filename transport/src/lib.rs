//! Synod's transport: framing, handshakes and sockets, between nodes and between clients and nodes.
//!
//! It knows nothing of Paxos or the WAL: message kinds and nodes are numbers, and bodies are bytes.
//!
//! # Sans-IO modules
//! - [`frame`]: the wire frame, and the [`Decoder`] that splits a byte stream into frames.
//! - [`hello`]: the handshake, and [`judge`], which admits or rejects the dialer.
//! - [`outbox`]: a connection's bounded send queues, for control and bulk traffic.
//! - [`datagram`] and [`lane`]: UDP heartbeats beside a connection.
//! - [`peer`]: reconnect backoff.
//! - [`tls::Session`]: encrypts one connection. The rest of [`tls`] loads certificates and authenticates principals.
//!
//! # I/O drivers
//! - [`net::reactor`]: a shard thread's event loop backend, used by [`net::connection`] and [`net::datagrams`].
//! - [`net::listen`]: a node's listener, and both ends of the handshake, on blocking threads.
//! - [`net::transport`]: the traits for custom transports; a [`net::socket`] is TCP, TLS or custom.
//!
//! # The life of a connection
//! ```text
//! dialer                                      listener
//! dial(): connect, Hello ───────────────────▶ one short-lived thread reads it, calls on_hello(Hello, Socket)
//!                                             owner: judge(), then reply()
//! HelloReply ◀────────────────────────────────
//! both hand the socket to the shard that owns it: Connection::from_socket()
//! reader task: read() → Decoder::space/filled/next → messages
//! turn's end:  Outbox::flush_with(try_send) → if bytes are left: copy_pinned, write_some, advance
//! ```
//!
//! # Invariants
//! - No decoder panics, reads beyond its input or allocates beyond its limit, whatever the input.
//! - A header is fully validated (magic, version, checksum, flags, length) before its body is allocated.
//! - Every queue and buffer is bounded, and every handshake has a deadline.
//! - A [`Decoder`] error is permanent: a connection that violated the format is never read again.
//!
//! Out of scope: compression and retransmission. The byte layout is in `docs/internals/wire_format.md`.

pub mod datagram;
pub mod frame;
pub mod hello;
pub mod lane;
pub mod net;
pub mod outbox;
pub mod peer;
#[cfg_attr(not(feature = "tls"), path = "tls/disabled.rs")]
pub mod tls;

pub use datagram::{DATAGRAM_BODY_BYTES_MAX, DATAGRAM_BYTES_MAX, DATAGRAM_HEADER_BYTES, Datagram, DatagramError};
pub use frame::{
    Decoder, FLAG_SELF_CHECKED, FRAME_BODY_BYTES_MAX, FRAME_HEADER_BYTES, FRAME_VERSION, Frame, FrameError,
    FrameHeader, KIND_HELLO, KIND_HELLO_REPLY, append_frame, append_frame_with, encode_frame,
};
pub use hello::{
    HELLO_BYTES, HELLO_BYTES_MAX, Hello, HelloError, HelloReply, HelloStatus, Identity, KnownPeer, REPLICA_RULES_MAX,
    Refusal, ReplicaRule, Role, judge, judge_reply,
};
pub use lane::{LANE_OFFER_BYTES, Lane, LaneOffer, UNANSWERED_MAX};
pub use net::connection::Connection;
pub use net::datagrams::DatagramSocket;
pub use net::listen::{DialError, HandshakeLimits, Listener, ServingListener, dial, reply};
pub use net::socket::Socket;
pub use net::transport::{Acceptor, ByteStream, Transport};
pub use outbox::{Chunk, Full, Outbox};
pub use peer::Backoff;
