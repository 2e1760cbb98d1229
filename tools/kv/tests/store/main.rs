//! The store over real nodes and sockets.

mod access;
mod arguments;
mod backup;
mod clients;
mod cluster;
mod copy;
mod limits;
mod linearizable;
mod nodes;
mod placed;
mod queues;
mod released;
mod scripts;
mod time;
