//! Connections and datagrams that wait with a reactor, over real loopback sockets.

use std::cell::{Cell, RefCell};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use socket2::SockRef;
use synod_transport::net::datagrams::DatagramSocket;
use synod_transport::net::reactor::{Event, Reactor};
use synod_transport::{Connection, Outbox};

use crate::executor::{PATIENCE, run, with_each_reactor};

/// Two ends with small buffers, so that they are often full or empty, whatever the host's defaults are.
fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let ours = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let theirs = listener.accept().unwrap().0;
    for socket in [&ours, &theirs] {
        SockRef::from(socket).set_send_buffer_size(64 << 10).unwrap();
        SockRef::from(socket).set_recv_buffer_size(64 << 10).unwrap();
    }
    (ours, theirs)
}

/// Polls a read once.
fn try_read(connection: &Connection, buf: &mut [u8]) -> Poll<std::io::Result<usize>> {
    pin!(connection.read(buf)).poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn what_is_sent_comes_back_also_where_the_socket_is_full_for_long() {
    with_each_reactor(echo);
}

fn echo(reactor: Rc<Reactor>) {
    const BYTES: usize = 8 << 20;
    let (mut client, theirs) = socket_pair();
    let sent: Vec<u8> = (0..BYTES).map(|at| ((at * 31) >> 3) as u8).collect();
    let mut reads = client.try_clone().unwrap();
    let (expected, writer) = (sent.clone(), std::thread::spawn(move || client.write_all(&sent).unwrap()));
    let connection = Connection::from_socket(theirs).unwrap();
    let mut came = vec![0; BYTES];
    let (_, sleeps) = run(&reactor, async {
        let mut at = 0;
        while at < BYTES {
            at += connection.read(&mut came[at..]).await.unwrap();
        }
    });
    assert!(0 < sleeps && came == expected);
    writer.join().unwrap();

    // Nobody reads until this end had to wait.
    let waits = Rc::new(Cell::new(0));
    let outbox = RefCell::new(Outbox::<Rc<[u8]>>::new(usize::MAX / 2));
    outbox.borrow_mut().push_control(came).unwrap();
    let mut reader = None;
    run(&reactor, async {
        while !outbox.borrow_mut().flush_with(|slices| connection.try_send(slices)).unwrap() {
            waits.set(waits.get() + 1);
            reader.get_or_insert_with(|| {
                let mut reads = reads.try_clone().unwrap();
                std::thread::spawn(move || {
                    let mut all = vec![0; BYTES];
                    reads.read_exact(&mut all).map(|()| all)
                })
            });
            let piece = outbox.borrow_mut().copy_pinned(16 << 10);
            let written = connection.write_some(&piece).await.unwrap();
            outbox.borrow_mut().advance(written);
        }
    });
    let back = reader.expect("the socket was full").join().unwrap().unwrap();
    assert!(0 < waits.get() && back == expected);

    connection.shutdown();
    assert_eq!(run(&reactor, connection.read(&mut [0; 8])).0.unwrap(), 0, "its own end is seen");
    assert_eq!(reads.read(&mut [0; 8]).unwrap(), 0, "and so it is by the other one");
}

#[test]
fn a_reader_that_was_dropped_takes_nothing_from_the_next() {
    with_each_reactor(drop_readers);
}

fn drop_readers(reactor: Rc<Reactor>) {
    for round in 0..1000_u32 {
        let (mut client, theirs) = socket_pair();
        let connection = Connection::from_socket(theirs).unwrap();
        let mut buf = [0; 64];
        assert!(try_read(&connection, &mut buf).is_pending());
        if round % 2 == 0 {
            reactor.enter(Duration::ZERO).unwrap();
        }
        client.write_all(&round.to_le_bytes()).unwrap();
        assert_eq!(run(&reactor, connection.read(&mut buf)).0.unwrap(), 4);
        assert_eq!(buf[..4], round.to_le_bytes());
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(run(&reactor, connection.read(&mut buf)).0.unwrap(), 0);
    }
}

#[test]
fn datagrams_and_events_are_waited_for() {
    with_each_reactor(wait_for_others);
}

fn wait_for_others(reactor: Rc<Reactor>) {
    let socket = DatagramSocket::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).unwrap();
    let other = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let to = SocketAddr::from((Ipv4Addr::LOCALHOST, socket.port()));
    let mut buf = [0; 16];
    let len = {
        let mut receive = pin!(socket.receive(&mut buf));
        assert!(receive.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        other.send_to(b"hello", to).unwrap();
        // This returns only because the datagram is there.
        reactor.enter(PATIENCE).unwrap();
        reactor.wake();
        run(&reactor, receive).0.unwrap()
    };
    assert_eq!(&buf[..len], b"hello");
    socket.send(b"back", other.local_addr().unwrap()).unwrap();
    assert_eq!(other.recv(&mut buf).unwrap(), 4);

    let raised = rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).unwrap();
    let event = Event::new(&reactor, raised.as_fd());
    let context = Context::from_waker(Waker::noop());
    assert!(event.poll(&context).is_pending());
    for by_ring in [false, false, true, true, false, false] {
        if !by_ring || raise_by_ring(raised.as_raw_fd()).is_none() {
            rustix::io::write(&raised, &2_u64.to_ne_bytes()).unwrap();
        }
        reactor.enter(PATIENCE).unwrap();
        reactor.wake();
        assert!(event.poll(&context).is_ready(), "once for all that was raised");
        assert!(event.poll(&context).is_pending());
        reactor.enter(Duration::ZERO).unwrap();
        reactor.wake();
        assert!(event.poll(&context).is_pending());
    }
}

#[cfg(feature = "uring")]
fn raise_by_ring(event: RawFd) -> Option<()> {
    let mut ring = io_uring::IoUring::new(2).ok()?;
    ring.submitter().register_eventfd(event).unwrap();
    // SAFETY: this operation has no memory.
    unsafe { ring.submission().push(&io_uring::opcode::Nop::new().build()) }.unwrap();
    ring.submit_and_wait(1).unwrap();
    assert_eq!(ring.completion().count(), 1);
    ring.submitter().unregister_eventfd().ok()
}

#[cfg(not(feature = "uring"))]
fn raise_by_ring(_: RawFd) -> Option<()> {
    None
}

#[test]
fn a_thread_that_never_sleeps_hears_of_every_ready_descriptor() {
    poll_many(&Reactor::install_portable().unwrap());
    if let Ok(reactor) = Reactor::install() {
        poll_many(&reactor);
    }
}

fn poll_many(reactor: &Reactor) {
    let context = Context::from_waker(Waker::noop());
    let fds: Vec<_> =
        (0..100).map(|_| rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).unwrap()).collect();
    let events: Vec<Event<'_>> = fds.iter().map(|fd| Event::new(reactor, fd.as_fd())).collect();
    assert!(events.iter().all(|event| event.poll(&context).is_pending()));
    reactor.enter(Duration::ZERO).unwrap();
    assert!(!reactor.is_ready());
    fds.iter().for_each(|fd| assert_eq!(rustix::io::write(fd, &1_u64.to_ne_bytes()), Ok(8)));
    assert!(reactor.is_ready());
    reactor.enter(Duration::ZERO).unwrap();
    reactor.wake();
    assert!(events.iter().all(|event| event.poll(&context).is_ready()));
}

#[test]
fn short_messages_arrive_with_the_wait_and_long_ones_by_a_call() {
    let Some(reactor) = Reactor::install().ok().filter(|reactor| reactor.receives()) else {
        eprintln!("skipped: this kernel has no multishot receives");
        return;
    };
    let (mut client, theirs) = socket_pair();
    let same = theirs.try_clone().unwrap();
    let connection = Connection::from_socket(theirs).unwrap();
    let mut buf = vec![0; 64 << 10];
    let mut is_taken_by_the_ring = |bytes: usize| {
        assert!(try_read(&connection, &mut buf).is_pending());
        // Twice, so that a receive that is to end has made way for a poll.
        for _ in 0..2 {
            reactor.enter(Duration::ZERO).unwrap();
            reactor.wake();
            assert!(try_read(&connection, &mut buf).is_pending());
        }
        client.write_all(&vec![7; bytes]).unwrap();
        reactor.enter(PATIENCE).unwrap();
        reactor.wake();
        let is_taken = rustix::io::ioctl_fionread(&same).unwrap() == 0;
        let mut read = 0;
        while read < bytes {
            read += run(&reactor, connection.read(&mut buf)).0.unwrap();
        }
        is_taken
    };
    assert!((0..100).all(|_| is_taken_by_the_ring(100)), "buffers are used again");
    is_taken_by_the_ring(20 << 10);
    assert!(!is_taken_by_the_ring(20 << 10));
    assert!((0..100).any(|_| is_taken_by_the_ring(100)), "the ring takes over again");
}

/// More connections than the ring has buffers left, writes and reads of any length, and readers that come late or go.
#[test]
fn bytes_keep_their_order_however_they_are_received() {
    with_each_reactor(|reactor| {
        let mut random = 0x9e37_79b9_7f4a_7c15_u64;
        let mut draw = move |end: usize| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random as usize % end
        };
        let byte = |pair: usize, at: usize| (at * 31 / 8 + pair) as u8;
        let connect = || {
            let (client, theirs) = socket_pair();
            client.set_nonblocking(true).unwrap();
            client.set_nodelay(true).unwrap();
            (client, Connection::from_socket(theirs).unwrap(), 0, 0)
        };
        let mut pairs: Vec<_> = (0..=50).map(|_| connect()).collect();
        let mut buf = vec![0; 50_000];
        // The last one is read only at the end, and holds all but 32 of the 256 buffers.
        let (client, connection, sent, _) = &mut pairs[50];
        assert!(try_read(connection, &mut buf).is_pending());
        while *sent < 224 {
            *sent += client.write(&[byte(50, *sent)]).unwrap();
            reactor.enter(Duration::ZERO).unwrap();
            reactor.wake();
        }
        for _ in 0..30_000 {
            let pair = draw(50);
            let (client, connection, sent, read) = &mut pairs[pair];
            match draw(200) {
                0 => pairs[pair] = connect(),
                1..60 => {
                    let most = if draw(30) == 0 { 40_000 } else { 300 };
                    let bytes: Vec<u8> = (*sent..=*sent + draw(most)).map(|at| byte(pair, at)).collect();
                    *sent += client.write(&bytes).unwrap_or(0);
                }
                60..80 => {
                    reactor.enter(Duration::ZERO).unwrap();
                    reactor.wake();
                }
                kind => {
                    let room = 1 + draw(if kind % 4 == 0 { 100 } else { buf.len() });
                    if let Poll::Ready(bytes) = try_read(connection, &mut buf[..room]) {
                        let bytes = bytes.unwrap();
                        assert!(bytes > 0 && (0..bytes).all(|at| buf[at] == byte(pair, *read + at)));
                        *read += bytes;
                    }
                }
            }
        }
        for (pair, (client, connection, sent, mut read)) in pairs.into_iter().enumerate() {
            drop(client);
            while let bytes @ 1.. = run(&reactor, connection.read(&mut buf)).0.unwrap() {
                assert!((0..bytes).all(|at| buf[at] == byte(pair, read + at)));
                read += bytes;
            }
            assert_eq!(read, sent);
        }
    });
}

#[test]
fn a_reset_is_an_error_and_no_end() {
    with_each_reactor(|reactor| {
        let (client, theirs) = socket_pair();
        let connection = Connection::from_socket(theirs).unwrap();
        assert!(try_read(&connection, &mut [0; 8]).is_pending());
        reactor.enter(Duration::ZERO).unwrap();
        SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
        drop(client);
        let error = run(&reactor, connection.read(&mut [0; 8])).0.unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    });
}

/// A new socket gets the lowest free number, which may be that of a socket whose receive is still queued.
#[test]
fn a_connection_that_is_gone_takes_no_bytes_from_a_later_one() {
    with_each_reactor(|reactor| {
        for _ in 0..20 {
            let (_client, theirs) = socket_pair();
            let (mut client, later) = socket_pair();
            let connection = Connection::from_socket(theirs).unwrap();
            assert!(try_read(&connection, &mut [0; 8]).is_pending());
            drop(connection);
            let later = later.try_clone().unwrap();
            client.write_all(b"mine").unwrap();
            reactor.enter(Duration::ZERO).unwrap();
            reactor.wake();
            assert_eq!(rustix::io::ioctl_fionread(&later), Ok(4));
        }
    });
}
