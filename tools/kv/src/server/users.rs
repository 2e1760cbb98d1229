//! The users file.
//!
//! A line has a name, a role, and `pbkdf2-sha256$ROUNDS$SALT$HASH` with salt and hash in hex. A name with several lines has
//! several passwords, each with its own role.

use std::collections::HashMap;
use std::fmt::Write;
use std::io;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use ring::rand::{SecureRandom, SystemRandom};
use ring::{hmac, pbkdf2};
use synod::tls::Access;

use super::files::{Watched, invalid_file};

const SCHEME: &str = "pbkdf2-sha256";
/// PBKDF2 rounds for a user-chosen password. A generated one has 256 random bits, and needs only one round.
const ROUNDS: u32 = 600_000;
const ROUNDS_MAX: u32 = 10_000_000;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("writes to memory succeed");
        text
    })
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let digit = |digit: u8| char::from(digit).to_digit(16);
    let (pairs, []) = text.as_bytes().as_chunks() else { return None };
    pairs.iter().map(|[high, low]| Some((digit(*high)? << 4 | digit(*low)?) as u8)).collect()
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the system has random numbers");
    bytes
}

/// A new line for the [users file](crate::Options::users).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NewUser {
    /// The line to add. It contains only a hash of the password.
    pub line: String,
    /// The password in plaintext.
    pub password: String,
}

impl NewUser {
    /// Creates a user with `password`, or else with a random password. A given password gets a slow hash, which the
    /// server computes again at the first login after each start.
    ///
    /// # Errors
    /// If the name is empty, has spaces or begins with `#`, or the password is empty.
    pub fn new(name: &str, role: Access, password: Option<&str>) -> io::Result<Self> {
        let invalid = |text| Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        if name.is_empty() || name.starts_with('#') || name.contains(|of: char| of.is_whitespace() || of.is_control()) {
            return invalid("a user name must not be empty, contain spaces, or begin with #");
        }
        if password == Some("") {
            return invalid("the password is empty");
        }
        let rounds = NonZeroU32::new(password.map_or(1, |_| ROUNDS)).expect("the rounds are not 0");
        let password = password.map_or_else(|| hex(&random::<32>()), String::from);
        let salt = random::<16>();
        let mut hash = [0; 32];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, &salt, password.as_bytes(), &mut hash);
        Ok(Self { line: format!("{name} {role} {SCHEME}${rounds}${}${}", hex(&salt), hex(&hash)), password })
    }
}

/// One line of the users file.
pub(super) struct Login {
    pub(super) name: String,
    pub(super) role: Access,
    rounds: NonZeroU32,
    salt: Vec<u8>,
    hash: Vec<u8>,
    /// A fast hash of the password, cached at the first successful login. Wrong guesses are then cheap too.
    known: OnceLock<(hmac::Key, hmac::Tag)>,
}

impl Login {
    fn parse(line: &str) -> Result<Self, &'static str> {
        let [name, role, hash] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return Err("expected a name, a role and a password hash");
        };
        let role = Access::ALL.iter().find(|known| role.eq_ignore_ascii_case(&known.to_string()));
        let role = *role.ok_or("the role must be read, write or admin")?;
        let parts = || {
            let [SCHEME, rounds, salt, hash] = hash.split('$').collect::<Vec<_>>()[..] else { return None };
            let rounds = rounds.parse().ok().filter(|rounds: &NonZeroU32| rounds.get() <= ROUNDS_MAX)?;
            Some((rounds, unhex(salt)?, unhex(hash).filter(|hash| hash.len() == 32)?))
        };
        let (rounds, salt, hash) = parts().ok_or("invalid password hash: create the line with `synod kv user add`")?;
        Ok(Self { name: name.into(), role, rounds, salt, hash, known: OnceLock::new() })
    }

    /// Whether [`accepts`](Self::accepts) must compute the slow hash.
    pub(super) fn is_slow(&self) -> bool {
        self.rounds.get() > 1 && self.known.get().is_none()
    }

    pub(super) fn accepts(&self, password: &[u8]) -> bool {
        if let Some((key, tag)) = self.known.get() {
            return hmac::verify(key, password, tag.as_ref()).is_ok();
        }
        let is_right =
            pbkdf2::verify(pbkdf2::PBKDF2_HMAC_SHA256, self.rounds, &self.salt, password, &self.hash).is_ok();
        if is_right {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &random::<32>());
            self.known.get_or_init(|| (key.clone(), hmac::sign(&key, password)));
        }
        is_right
    }
}

pub(super) struct Users(HashMap<Vec<u8>, Vec<Arc<Login>>>);

impl Users {
    pub(super) fn load(file: PathBuf) -> io::Result<Watched<Self>> {
        Watched::new(vec![file], Self::parse)
    }

    fn parse(files: &[PathBuf], texts: &[String]) -> io::Result<Self> {
        let mut users = HashMap::<_, Vec<_>>::new();
        for (number, line) in (1..).zip(texts[0].lines()).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        {
            let login =
                Login::parse(line).map_err(|why| invalid_file(&files[0], format_args!("line {number}: {why}")))?;
            users.entry(login.name.clone().into_bytes()).or_default().push(Arc::new(login));
        }
        // An editor may have just truncated the file.
        if users.is_empty() {
            return Err(invalid_file(&files[0], "no users found: add one with `synod kv user add`"));
        }
        Ok(Self(users))
    }

    pub(super) fn logins(&self, name: &[u8]) -> &[Arc<Login>] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// The line with the same user and password, if there still is one.
    pub(super) fn successor(&self, login: &Login) -> Option<Arc<Login>> {
        self.logins(login.name.as_bytes()).iter().find(|other| other.hash == login.hash).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> io::Result<Users> {
        Users::parse(&["users".into()], &[text.into()])
    }

    /// The hash is the first test vector for PBKDF2-HMAC-SHA-256 in RFC 7914.
    #[test]
    fn stored_lines_stay_valid() {
        let line =
            "ann\twrite  pbkdf2-sha256$1$73616c74$55ac046e56e3089fec1691c22544b605f94185216dde0465e68b9d57c20dacbc";
        let new = NewUser::new("ann", Access::Read, None).unwrap();
        let users = parse(&format!("# comment\n\n{line}\n{}\n", new.line)).unwrap();
        let [stored, added] = users.logins(b"ann") else { panic!("she has two passwords") };
        for _ in 0..2 {
            assert!(stored.accepts(b"passwd") && !stored.accepts(b"passwd ") && stored.role == Access::Write);
            assert!(
                added.accepts(new.password.as_bytes())
                    && !added.accepts(b"passwd")
                    && !new.line.contains(&new.password)
            );
        }
    }

    #[test]
    fn a_wrong_line_is_named() {
        for (text, expected) in [
            ("\nann admin", "line 2: expected a name"),
            ("ann root x", "line 1: the role"),
            ("ann read secret", "invalid password hash"),
            ("ann read pbkdf2-sha256$0$00$00", "invalid password hash"),
            ("# nobody", "no user"),
        ] {
            let error = parse(text).err().unwrap().to_string();
            assert!(error.starts_with("users: ") && error.contains(expected), "{error}");
        }
        ["", "#a", "a b", "a\nb admin x"]
            .iter()
            .for_each(|name| assert!(NewUser::new(name, Access::Read, None).is_err()));
    }
}
