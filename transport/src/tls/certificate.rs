//! A certificate's principal and validity period.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::EndEntityCert;
use x509_parser::nom::Parser;
use x509_parser::prelude::{ASN1Time, Validity, X509CertificateParser};

use super::{Principal, Settings};

const DAY: u64 = 86_400;
/// How long before its expiry a certificate is due for renewal.
const RENEW_SECONDS: u64 = 14 * DAY;

/// When a certificate is valid, in seconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expiry {
    not_before: u64,
    not_after: u64,
}

impl Expiry {
    /// `None` if the bytes are no certificate.
    pub fn of(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509CertificateParser::new().with_deep_parse_extensions(false).parse(der).ok()?;
        let seconds = |time: ASN1Time| time.timestamp().max(0).cast_unsigned();
        let Validity { not_before, not_after } = *certificate.validity();
        (not_before <= not_after).then(|| Self { not_before: seconds(not_before), not_after: seconds(not_after) })
    }

    /// The last second of validity.
    pub fn not_after(self) -> u64 {
        self.not_after
    }

    /// Seconds until expiry; negative once expired.
    pub fn seconds_left(self) -> i64 {
        self.not_after as i64 - UnixTime::now().as_secs() as i64
    }

    /// Whether expiry is within 14 days and within a quarter of the lifetime, so that short-lived certificates are not
    /// always due.
    pub fn is_near(self) -> bool {
        self.seconds_left() < RENEW_SECONDS.min((self.not_after - self.not_before) / 4) as i64
    }
}

impl fmt::Display for Expiry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.seconds_left() < 0 { "expired" } else { "expires" };
        write!(f, "{verb} on {}", date(self.not_after))
    }
}

pub(super) fn date(seconds: u64) -> String {
    // No certificate can state a date after the year 9999.
    let time = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.min(253_402_300_799));
    format!("{} at {:02}:{:02} UTC", time.date(), time.hour(), time.minute())
}

/// The identity in a presented certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proof {
    /// The certificate's principal.
    pub principal: Principal,
    pub(super) expiry: Expiry,
    serial: String,
}

impl Proof {
    /// Parses a chain without verifying its signatures. An error text continues the phrase "the certificate".
    pub(super) fn of(chain: &[CertificateDer<'_>], settings: &Settings) -> Result<Self, String> {
        let chain: Result<Vec<_>, _> = chain.iter().map(EndEntityCert::try_from).collect();
        let chain = chain.map_err(|error| format!("is not an X.509 v3 certificate ({error})"))?;
        let certificate = chain.first().ok_or("is missing")?;
        let principal = principal(certificate, settings)?;
        let expiry = chain
            .iter()
            .filter_map(|link| Expiry::of(&link.der()))
            .min_by_key(|expiry| expiry.not_after)
            .ok_or("has no valid dates")?;
        if expiry.seconds_left() < 0 {
            if Expiry::of(&certificate.der()) != Some(expiry) {
                return Err(format!("of {principal} comes with a CA certificate that {expiry}: replace or remove it"));
            }
            return Err(format!("of {principal} {expiry}: renew it"));
        }
        let serial: String = certificate.serial().iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(Self { principal, expiry, serial: serial.trim_start_matches('0').into() })
    }
}

fn principal(certificate: &EndEntityCert<'_>, settings: &Settings) -> Result<Principal, String> {
    let cluster = format!("{:032x}", settings.cluster);
    let uris = certificate.valid_uri_names().filter_map(|uri| uri.strip_prefix("synod://")?.split_once('/'));
    let (ours, foreign): (Vec<_>, Vec<_>) =
        uris.partition(|(named_cluster, _)| named_cluster.eq_ignore_ascii_case(&cluster));
    let named: Result<Vec<Principal>, _> = ours.iter().map(|(_, name)| name.parse()).collect();
    let mut named = named.map_err(|why| format!("has a wrong name: {why}"))?;
    if named.is_empty() {
        if let Some((other, _)) = foreign.first() {
            return Err(format!("is for cluster {:.40}, not {cluster}", other.escape_default().to_string()));
        }
        for dns_name in certificate.valid_dns_names() {
            if let Some((_, principal)) = settings.names.iter().find(|(name, _)| name.eq_ignore_ascii_case(dns_name)) {
                named.push(*principal);
            }
        }
    }
    named.dedup();
    match named[..] {
        [one] => Ok(one),
        [one, other, ..] => Err(format!("names both {one} and {other}: it must name one")),
        [] => Err(format!(
            "names nobody: it needs the URI synod://{cluster}/node/NUMBER or synod://{cluster}/client/ROLE, or a DNS name \
             that is among the `names` of [tls]"
        )),
    }
}

/// A line of the list of revoked certificates.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Revoked {
    Principal(Principal),
    Serial(String),
}

impl Revoked {
    pub(super) fn covers(&self, proof: &Proof) -> bool {
        match self {
            Self::Principal(principal) => *principal == proof.principal,
            Self::Serial(serial) => *serial == proof.serial,
        }
    }
}

impl FromStr for Revoked {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().strip_prefix("serial=").map(|digits| digits.replace(':', "")) {
            Some(digits) if !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_hexdigit()) => {
                Ok(Self::Serial(digits.trim_start_matches('0').into()))
            }
            _ => text.parse().map(Self::Principal).map_err(|why| format!("{why}, nor serial=HEX")),
        }
    }
}
