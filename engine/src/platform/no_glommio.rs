//! Stands in for `glommio.rs` in builds without glommio.

pub(crate) const IS_BUILT: bool = false;

pub(crate) enum Executor {}

impl Executor {
    pub(crate) fn new() -> Result<Self, String> {
        Err("this program was built without glommio".into())
    }

    pub(crate) fn run<T>(&self, _: impl Future<Output = T>) -> T {
        match *self {}
    }

    pub(crate) async fn run_other_tasks() -> bool {
        false
    }
}
