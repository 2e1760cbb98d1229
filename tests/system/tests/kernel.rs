//! Like a node, the tests of the drivers make do with the portable driver where the kernel refuses io_uring. The full tier must not.

use synod_transport::net::reactor::Reactor;

#[test]
#[ignore = "needs io_uring and Linux 6.1"]
fn the_kernel_lets_every_driver_be_tested() {
    synod::config::IoDriver::Uring.resolve(1).unwrap();
    synod_wal::UringDisk::probe().unwrap();
    Reactor::install_polling().unwrap();
    assert!(Reactor::install().unwrap().receives(), "the kernel has no multishot receives");
}
