//! The store over real nodes and sockets.

mod access;
mod backup;
mod clients;
mod cluster;
mod limits;
mod linearizable;
mod nodes;
mod placed;
mod queues;
mod scripts;
mod time;
