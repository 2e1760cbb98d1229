//! `synod::testing`, as its users see it.

mod cluster;
mod machines;
mod simulator;
