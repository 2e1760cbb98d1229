//! The store over real nodes and sockets.

mod clients;
mod cluster;
mod linearizable;
mod nodes;
mod scripts;
mod time;
