//! Connections over real loopback sockets.

use std::cell::{Cell, RefCell};
use std::io::{IoSlice, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::pin::pin;
use std::rc::Rc;

use synod_transport::{Chunk, Connection, Decoder, FrameHeader, Outbox, encode_frame};

use crate::executor::{PATIENCE, park, run, with_each_reactor};

fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let ours = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let theirs = listener.accept().unwrap().0;
    ours.set_read_timeout(Some(PATIENCE)).unwrap();
    ours.set_write_timeout(Some(PATIENCE)).unwrap();
    (ours, theirs)
}

/// Sends what is queued, waiting when the socket is full, just as a shard does.
async fn send_all(connection: &Connection, outbox: &RefCell<Outbox<Rc<[u8]>>>, waits: &Cell<u32>) {
    while !outbox.borrow_mut().flush_with(|slices| connection.try_send(slices)).unwrap() {
        let copy = outbox.borrow_mut().copy_pinned(16 << 10);
        waits.set(waits.get() + 1);
        let written = connection.write_some(&copy).await.unwrap();
        outbox.borrow_mut().advance(written);
    }
}

#[test]
fn eight_mebibytes_come_back_through_decoder_and_outbox() {
    with_each_reactor(|reactor| {
        const FRAMES: u64 = 1024;
        const BODY_BYTES: usize = 8 << 10;
        let (mut client, theirs) = socket_pair();
        let mut reads = client.try_clone().unwrap();
        let body = |tag: u64| -> Vec<u8> { (0..BODY_BYTES).map(|at| (at as u64 * 31 + tag) as u8).collect() };
        let writer = std::thread::spawn(move || {
            for tag in 0..FRAMES {
                let frame = encode_frame(9, tag, &body(tag));
                // Small pieces that cut headers and bodies at arbitrary places.
                for piece in frame.chunks(1 + (tag as usize * 37) % 3000) {
                    client.write_all(piece).unwrap();
                }
            }
            client.shutdown(std::net::Shutdown::Write).unwrap();
        });
        let reader = std::thread::spawn(move || {
            let mut expected = 0;
            let mut decoder = Decoder::new();
            loop {
                let n = reads.read(decoder.space()).unwrap();
                decoder.filled(n);
                while let Some(frame) = decoder.next().unwrap() {
                    assert_eq!((frame.header.kind, frame.header.tag), (9, expected));
                    assert!(frame.body == body(expected), "frame {expected} came back changed");
                    expected += 1;
                }
                if n == 0 {
                    return expected;
                }
            }
        });
        run(&reactor, async {
            let connection = Connection::from_socket(theirs).unwrap();
            let outbox = RefCell::new(Outbox::new(usize::MAX / 2));
            let mut decoder = Decoder::new();
            loop {
                let n = connection.read(decoder.space()).await.unwrap();
                decoder.filled(n);
                while let Some(frame) = decoder.next().unwrap() {
                    let header = frame.header.encode().to_vec();
                    let body: Rc<[u8]> = Rc::from(frame.body);
                    let end = body.len() as u32;
                    let parts = [Chunk::Owned(header), Chunk::Shared { bytes: body, start: 0, end }];
                    outbox.borrow_mut().push_bulk(parts).unwrap();
                }
                send_all(&connection, &outbox, &Cell::new(0)).await;
                if n == 0 {
                    return;
                }
            }
        });
        writer.join().unwrap();
        assert_eq!(reader.join().unwrap(), FRAMES);
    });
}

#[test]
fn a_full_socket_takes_nothing_and_the_writer_waits_for_it() {
    with_each_reactor(|reactor| {
        const FRAMES: usize = 40;
        let (mut client, theirs) = socket_pair();
        let buffer: Rc<[u8]> = (0..1 << 20).map(|at: u32| (at % 251) as u8).collect();
        let waits = Cell::new(0);
        run(&reactor, async {
            let connection = Connection::from_socket(theirs).unwrap();
            let outbox = RefCell::new(Outbox::new(usize::MAX / 2));
            for tag in 0..FRAMES as u64 {
                let header = FrameHeader::of_self_checked(9, tag, buffer.len()).encode().to_vec();
                let end = buffer.len() as u32;
                let parts = [Chunk::Owned(header), Chunk::Shared { bytes: Rc::clone(&buffer), start: 0, end }];
                outbox.borrow_mut().push_bulk(parts).unwrap();
            }
            // Until not a single byte more is taken: in between, the kernel moves some on to the receiver.
            let mut left = usize::MAX;
            while outbox.borrow().queued_bytes() < left {
                left = outbox.borrow().queued_bytes();
                outbox.borrow_mut().flush_with(|slices| connection.try_send(slices)).unwrap();
            }
            assert!(!outbox.borrow().is_empty(), "the socket took 40 MiB that nobody reads");
            let reader = std::thread::spawn(move || {
                let mut decoder = Decoder::new();
                let mut frames = 0;
                while frames < FRAMES {
                    let n = client.read(decoder.space()).unwrap();
                    decoder.filled(n);
                    while let Some(frame) = decoder.next().unwrap() {
                        assert_eq!(frame.header.tag, frames as u64);
                        assert!(frame.body.iter().enumerate().all(|(at, &byte)| byte == (at % 251) as u8));
                        frames += 1;
                    }
                }
            });
            send_all(&connection, &outbox, &waits).await;
            reader.join().unwrap();
        });
        assert!(0 < waits.get());
    });
}

#[test]
fn a_shutdown_wakes_a_parked_reader_and_tells_the_other_end() {
    with_each_reactor(|reactor| {
        let (mut client, theirs) = socket_pair();
        run(&reactor, async {
            let connection = Connection::from_socket(theirs).unwrap();
            let mut buf = [0; 100];
            let mut reader = pin!(connection.read(&mut buf));
            park(&reactor, reader.as_mut());
            connection.shutdown();
            assert_eq!(reader.await.unwrap(), 0);
            connection.shutdown();
            assert_eq!(connection.read(&mut [0; 100]).await.unwrap(), 0);
            assert!(connection.try_send(&[IoSlice::new(b"late")]).is_err());
            assert_eq!(client.read(&mut [0; 100]).unwrap(), 0);
        });
    });
}

#[test]
fn a_shutdown_wakes_a_writer_that_waits_for_a_full_socket() {
    with_each_reactor(|reactor| {
        let (_client, theirs) = socket_pair();
        run(&reactor, async {
            let connection = Connection::from_socket(theirs).unwrap();
            let mut writer = pin!(async {
                let zeros = vec![0; 1 << 20];
                loop {
                    if let Err(error) = connection.write_some(&zeros).await {
                        return error.kind();
                    }
                }
            });
            // `run` polls again only after a wake-up.
            let mut is_open = true;
            let writer = std::future::poll_fn(|context| {
                let poll = writer.as_mut().poll(context);
                if std::mem::take(&mut is_open) {
                    assert!(poll.is_pending());
                    reactor.enter(std::time::Duration::ZERO).unwrap();
                    connection.shutdown();
                }
                poll
            });
            assert_eq!(writer.await, std::io::ErrorKind::BrokenPipe);
        });
    });
}

#[test]
fn dropping_a_connection_tells_the_other_end_although_a_poll_is_armed() {
    with_each_reactor(|reactor| {
        let (mut client, theirs) = socket_pair();
        run(&reactor, async {
            let connection = Connection::from_socket(theirs).unwrap();
            client.write_all(b"x").unwrap();
            assert_eq!(connection.read(&mut [0; 100]).await.unwrap(), 1);
            park(&reactor, pin!(connection.read(&mut [0; 100])));
            drop(connection);
            // Without a turn of the executor in between.
            assert_eq!(client.read(&mut [0; 100]).unwrap(), 0);
        });
    });
}

#[test]
fn a_dropped_read_loses_no_byte() {
    with_each_reactor(|reactor| {
        let (mut client, theirs) = socket_pair();
        run(&reactor, async {
            let connection = Connection::from_socket(theirs).unwrap();
            park(&reactor, pin!(connection.read(&mut [0; 100])));
            client.write_all(b"kept").unwrap();
            let mut buf = [0; 100];
            assert_eq!(connection.read(&mut buf).await.unwrap(), 4);
            assert_eq!(&buf[..4], b"kept");
        });
    });
}

#[test]
fn an_end_that_arrives_with_the_last_bytes_is_seen() {
    with_each_reactor(|reactor| {
        let (mut client, theirs) = socket_pair();
        let connection = Connection::from_socket(theirs).unwrap();
        park(&reactor, pin!(connection.read(&mut [0; 100])));

        client.write_all(b"last").unwrap();
        drop(client);
        assert_eq!([(); 2].map(|()| run(&reactor, connection.read(&mut [0; 100])).0.unwrap()), [4, 0]);
    });
}
