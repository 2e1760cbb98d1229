//! Process tests of the `synod` command, with real nodes, disks and sockets.

mod absent;
mod backup;
mod bad_input;
mod cluster;
mod damage;
mod denied;
mod everyday;
mod far;
mod group;
mod identity;
mod keep;
mod kills;
mod local;
mod lock;
mod member;
mod network;
mod operations;
mod pipe;
mod process;
mod reader;
mod rejoin;
mod released;
mod repair;
mod shards;
mod status;
mod witness;
