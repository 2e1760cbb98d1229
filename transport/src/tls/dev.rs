//! A certificate authority for development, tests, and deployments that have no other.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType,
};

use super::credentials::file_error;
use super::{Principal, TlsError};

const YEAR: Duration = Duration::from_secs(365 * 86_400);
const DECADE: Duration = YEAR.saturating_mul(10);
/// How far a clock may lag and still accept a new certificate.
const LEEWAY: Duration = Duration::from_secs(3600);

/// A development CA. Its key is stored unencrypted in a directory, beside the certificates that it has signed.
pub struct DevAuthority {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl DevAuthority {
    /// The CA of `ca.pem` and `ca.key` in this directory. They are created if there is no `ca.pem`.
    ///
    /// # Errors
    /// If the files cannot be read or written, or belong to another CA.
    pub fn open(dir: &Path) -> Result<Self, TlsError> {
        let file = dir.join("ca.pem");
        let key_file = dir.join("ca.key");
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| file_error(dir, error))?;
        if !file.exists() && !key_file.exists() {
            let key = KeyPair::generate().map_err(|error| file_error(&key_file, error))?;
            write(&key_file, &format!("{MARK}{}", key.serialize_pem()), 0o600)?;
        }
        let text = fs::read_to_string(&key_file).map_err(|error| file_error(&key_file, error))?;
        let key = text.strip_prefix(MARK).and_then(|pem| KeyPair::from_pem(pem).ok());
        let key = key
            .ok_or_else(|| file_error(&key_file, "this is not the key of a development CA: name another directory"))?;
        // Two CAs in one bundle need different names.
        let name = format!("Synod trial CA {:08x}", crc32c::crc32c(key.public_key_raw()));
        let mut params = params(&name, from_now(DECADE));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        if !file.exists() {
            write(&file, &params.self_signed(&key).map_err(|error| file_error(&file, error))?.pem(), 0o644)?;
        }
        Ok(Self { dir: dir.to_owned(), issuer: Issuer::new(params, key) })
    }

    /// The path of a principal's certificate in `dir`: `node-3.pem`, `client-admin.pem`. The key's path ends in `.key`.
    pub fn file(dir: &Path, principal: Principal) -> PathBuf {
        dir.join(format!("{principal}.pem").replace('/', "-"))
    }

    /// Writes a new key and a certificate valid for a year, replacing earlier ones.
    ///
    /// # Errors
    /// If the files cannot be written.
    pub fn issue(&self, cluster: u128, principal: Principal) -> Result<(), TlsError> {
        self.issue_for(cluster, principal, from_now(YEAR))
    }

    /// Like [`DevAuthority::issue`], with another validity period.
    ///
    /// # Errors
    /// If the files cannot be written.
    pub fn issue_for(&self, cluster: u128, principal: Principal, valid: Range<SystemTime>) -> Result<(), TlsError> {
        self.issue_as(&Self::file(&self.dir, principal), principal, vec![uri(cluster, principal)], valid)
    }

    /// Like [`DevAuthority::issue`], into any `file`, and valid for ten years.
    ///
    /// # Errors
    /// If the files cannot be written.
    pub fn issue_to(&self, file: &Path, cluster: u128, principal: Principal) -> Result<(), TlsError> {
        self.issue_as(file, principal, vec![uri(cluster, principal)], from_now(DECADE))
    }

    /// Like [`DevAuthority::issue_to`], for a server with these host names or IP addresses. It is no [`Principal`].
    ///
    /// # Errors
    /// If a name is not ASCII, or the files cannot be written.
    pub fn issue_to_server(&self, file: &Path, hosts: Vec<String>) -> Result<(), TlsError> {
        let mut params = params("server", from_now(DECADE));
        params.subject_alt_names =
            CertificateParams::new(hosts).map_err(|error| file_error(file, error))?.subject_alt_names;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // Python's clients require it.
        params.use_authority_key_identifier_extension = true;
        self.sign(file, &params)
    }

    pub(super) fn issue_as(
        &self,
        file: &Path,
        principal: Principal,
        names: Vec<SanType>,
        valid: Range<SystemTime>,
    ) -> Result<(), TlsError> {
        let mut params = params(&principal.to_string(), valid);
        params.subject_alt_names = names;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if matches!(principal, Principal::Node(_)) {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        self.sign(file, &params)
    }

    fn sign(&self, file: &Path, params: &CertificateParams) -> Result<(), TlsError> {
        let key = KeyPair::generate().map_err(|error| file_error(file, error))?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(|error| file_error(file, error))?;
        write(&file.with_extension("key"), &key.serialize_pem(), 0o600)?;
        write(file, &certificate.pem(), 0o644)
    }
}

fn uri(cluster: u128, principal: Principal) -> SanType {
    SanType::URI(principal.uri(cluster).try_into().expect("it is ASCII"))
}

/// The first line of the CA's key.
const MARK: &str = "# The key of a Synod trial CA. Whoever has it can make certificates.\n";

pub(super) fn from_now(life: Duration) -> Range<SystemTime> {
    SystemTime::now() - LEEWAY..SystemTime::now() + life
}

fn params(name: &str, valid: Range<SystemTime>) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    let time = |time: SystemTime| {
        rcgen::date_time_ymd(1970, 1, 1) + time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
    };
    params.not_before = time(valid.start);
    params.not_after = time(valid.end);
    params
}

/// Replaces a file atomically: a node may be reading it.
fn write(file: &Path, text: &str, mode: u32) -> Result<(), TlsError> {
    let new = file.with_extension("new");
    // A leftover file may be readable by other users.
    let _ = fs::remove_file(&new);
    let out = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new);
    let written = out.and_then(|mut out| out.write_all(text.as_bytes()).and_then(|()| out.sync_all()));
    written.and_then(|()| fs::rename(&new, file)).map_err(|error| file_error(file, error))
}
