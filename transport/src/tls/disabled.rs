//! The stub used without the feature `tls`. [`Tls::load`] fails and the types are uninhabited, so their users need no
//! conditional compilation.

#![expect(missing_docs, reason = "the real module has them")]

mod principal;
mod settings;

use std::{fmt, io};

pub use principal::{Access, Principal};
pub use settings::{Settings, TlsError};

/// Declares an uninhabited type, and its methods, which can never be called.
macro_rules! uninhabited {
    ($name:ident { $(fn $method:ident($receiver:ty $(, $argument:ty)*) -> $result:ty;)* }) => {
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub struct $name(std::convert::Infallible);

        impl $name {
            $(pub fn $method(self: $receiver $(, _: $argument)*) -> $result {
                match self.0 {}
            })*
        }
    };
}

uninhabited!(Tls {
    fn reload(&Self) -> bool;
    fn errors(&Self) -> Vec<TlsError>;
    fn expiry(&Self) -> Expiry;
    fn warning(&Self) -> Option<String>;
    fn settings(&Self) -> &Settings;
    fn accept(&Self) -> io::Result<Session>;
    fn dial(&Self, u64) -> io::Result<Session>;
    fn prove(&Self, &Session) -> Result<Proof, String>;
    fn is_revoked(&Self, &Proof) -> bool;
    fn forget(&Self, u64) -> ();
});

uninhabited!(Session {
    fn is_handshaking(&Self) -> bool;
    fn shake_hands(&mut Self, &mut Inbox) -> io::Result<()>;
    fn decrypt(&mut Self, &mut Inbox, &mut [u8]) -> io::Result<Option<usize>>;
    fn encrypt(&mut Self, &[io::IoSlice<'_>]) -> io::Result<usize>;
    fn has_unsent(&Self) -> bool;
    fn send(&mut Self, &mut dyn io::Write) -> io::Result<bool>;
});

uninhabited!(Expiry {
    fn not_after(Self) -> u64;
    fn seconds_left(Self) -> i64;
});

impl fmt::Display for Expiry {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {}
    }
}

impl Tls {
    pub fn load(settings: Settings) -> Result<Self, TlsError> {
        let why = "[tls] needs the Cargo feature `tls` of synod, which this program was built without".into();
        Err(TlsError { file: settings.certificate, why })
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proof {
    pub principal: Principal,
    expiry: Expiry,
}

#[derive(Default)]
pub struct Inbox(());

impl Inbox {
    pub fn space(&mut self) -> &mut [u8] {
        &mut []
    }

    pub fn filled(&mut self, _: usize) {}

    pub(crate) fn shrink(&mut self) {}
}
