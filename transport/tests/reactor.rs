//! Connections and datagrams that wait with a reactor, over real loopback sockets.

use std::cell::{Cell, RefCell};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use socket2::SockRef;
use synod_transport::net::datagrams::DatagramSocket;
use synod_transport::net::reactor::{Event, Reactor};
use synod_transport::{Connection, Outbox};

/// A test that sleeps for so long has failed.
const PATIENCE: Duration = Duration::from_secs(60);

/// Two ends with small buffers, so that they are full or empty often, whatever the machine's defaults are.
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

/// Runs a future, and counts how often the thread slept for it.
fn run<T>(reactor: &Reactor, future: impl Future<Output = T>) -> (T, u32) {
    let mut future = pin!(future);
    let mut sleeps = 0;
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return (result, sleeps);
        }
        reactor.enter(PATIENCE).unwrap();
        reactor.wake();
        sleeps += 1;
    }
}

#[test]
fn what_is_sent_comes_back_also_where_the_socket_is_full_for_long() {
    const BYTES: usize = 8 << 20;
    let reactor = Reactor::install().unwrap();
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
    outbox.borrow_mut().push_control(came, 0).unwrap();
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
    let reactor = Reactor::install().unwrap();
    for round in 0..1000_u32 {
        let (mut client, theirs) = socket_pair();
        let connection = Connection::from_socket(theirs).unwrap();
        let mut buf = [0; 64];
        {
            let mut read = pin!(connection.read(&mut buf));
            assert!(read.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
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
    let reactor = Reactor::install().unwrap();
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
    rustix::io::write(&raised, &2_u64.to_ne_bytes()).unwrap();
    reactor.enter(PATIENCE).unwrap();
    reactor.wake();
    assert!(event.poll(&context).is_ready(), "once for all that was raised");
    assert!(event.poll(&context).is_pending());
    reactor.enter(Duration::ZERO).unwrap();
    reactor.wake();
    assert!(event.poll(&context).is_pending());
}

#[test]
fn a_thread_that_never_sleeps_hears_of_every_ready_descriptor() {
    let (reactor, context) = (Reactor::install().unwrap(), Context::from_waker(Waker::noop()));
    let fds: Vec<_> =
        (0..100).map(|_| rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).unwrap()).collect();
    let events: Vec<Event<'_>> = fds.iter().map(|fd| Event::new(&reactor, fd.as_fd())).collect();
    assert!(events.iter().all(|event| event.poll(&context).is_pending()));
    reactor.enter(Duration::ZERO).unwrap();
    assert!(!reactor.is_ready());
    fds.iter().for_each(|fd| assert_eq!(rustix::io::write(fd, &1_u64.to_ne_bytes()), Ok(8)));
    assert!(reactor.is_ready());
    reactor.enter(Duration::ZERO).unwrap();
    reactor.wake();
    assert!(events.iter().all(|event| event.poll(&context).is_ready()));
}
