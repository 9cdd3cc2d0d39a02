//! Explains TLS errors in words that administrators understand.

use std::io;

use rustls::AlertDescription as Alert;
use rustls::{CertRevocationListError, CertificateError, Error, OtherError};

use super::verify::WrongName;
use packmaster_core::admin::status::maintenance::rfc3339_whole_seconds;
use packmaster_proto::control::OddityKind;

const CERTIFICATE_REFUSED: &str = "it refuses this side's certificate";

/// Explains the error if it is a TLS error; otherwise None. "It" in the text is the other side.
pub fn explain(error: &io::Error) -> Option<String> {
    error.get_ref()?.downcast_ref().map(describe_tls_error)
}

/// Whether a handshake has failed because one side does not trust the CA of the other.
pub(crate) fn is_ca_mismatch(error: &io::Error) -> bool {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(why)) => matches!(why, CertificateError::UnknownIssuer),
        Some(Error::AlertReceived(alert)) => *alert == Alert::UnknownCA,
        _ => false,
    }
}

pub(crate) fn is_refused_as_revoked(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
    matches!(cause, Some(Error::AlertReceived(Alert::CertificateRevoked)))
}

/// The cause of a failed handshake, as nodes report it to each other.
pub(crate) fn handshake_failure_kind(error: &io::Error) -> OddityKind {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::AlertReceived(Alert::CertificateExpired)) => OddityKind::RefusesAsExpired,
        Some(Error::AlertReceived(
            Alert::UnknownCA
            | Alert::DecryptError
            | Alert::CertificateRevoked
            | Alert::BadCertificate
            | Alert::CertificateUnknown,
        )) => OddityKind::RefusesCertificate,
        Some(Error::InvalidCertificate(CertificateError::Revoked)) => OddityKind::IsRevoked,
        _ => OddityKind::TurnsAway,
    }
}

pub fn describe_tls_error(error: &Error) -> String {
    match error {
        Error::AlertReceived(alert) => describe_alert(*alert),
        Error::InvalidCertificate(CertificateError::Other(OtherError(why)))
            if why.is::<WrongName>() =>
        {
            why.to_string()
        }
        Error::InvalidCertificate(why) => format!("its certificate {}", describe_cert_error(why)),
        Error::NoCertificatesPresented => "it has shown no certificate".to_owned(),
        Error::InvalidMessage(_) => "it does not use TLS".to_owned(),
        Error::InvalidCertRevocationList(why) => describe_crl_error(why),
        other => format!("TLS failed: {other}"),
    }
}

pub fn describe_own_cert_error(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(why) => format!("this certificate {}", describe_cert_error(why)),
        Error::InconsistentKeys(_) => "this key does not belong to the certificate".to_owned(),
        Error::InvalidCertRevocationList(why) => describe_crl_error(why),
        Error::General(why) if why.contains("private key") => {
            "the algorithm of this key is not supported: use ECDSA with P-256 or P-384, Ed25519, or RSA with 2048 to \
             4096 bits".to_owned()
        }
        other => other.to_string(),
    }
}

fn describe_crl_error(why: &CertRevocationListError) -> String {
    match why {
        CertRevocationListError::UnsupportedCrlVersion => {
            "this revocation list has version 1: create one with version 2 (openssl: crl_extensions in its \
             configuration)"
                .to_owned()
        }
        CertRevocationListError::BadSignature => {
            "this revocation list was not signed by the CA that it names".to_owned()
        }
        CertRevocationListError::IssuerInvalidForCrl => {
            "the CA may not sign revocation lists: its key usage must include cRLSign".to_owned()
        }
        other => format!("this revocation list is invalid: {other:?}"),
    }
}

fn describe_cert_error(why: &CertificateError) -> String {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    match why {
        Expired => "has expired".to_owned(),
        ExpiredContext { time, .. } => {
            // Only the day is shown, so that a repeated failure has the same text.
            let now = rfc3339_whole_seconds(time.as_secs().saturating_mul(1_000_000));
            let day = now.split_once('T').map_or(&now[..], |(day, _)| day);
            format!("has expired, unless the clock that shows {day} is wrong")
        }
        CertificateError::Revoked => "was revoked".to_owned(),
        NotValidYet | NotValidYetContext { .. } => {
            "is not valid yet: check the clocks of both hosts".to_owned()
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => "was not issued by a trusted CA, or its \
            file lacks an intermediate certificate".to_owned(),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "is not allowed for this purpose: a node needs the extended key usages serverAuth and clientAuth, an \
             administrator clientAuth"
                .to_owned()
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "is signed with an algorithm that is not supported: use ECDSA (P-256 or P-384) with SHA-256 or SHA-384, \
             Ed25519, or RSA with at least 2048 bits and SHA-256 or longer"
                .to_owned()
        }
        CertificateError::BadEncoding => "is not a well-formed X.509 certificate".to_owned(),
        CertificateError::UnhandledCriticalExtension => "has a critical extension that is not known".to_owned(),
        CertificateError::Other(OtherError(why)) if let Some(why) = why.downcast_ref() => describe_cert_path_error(why),
        other => format!("is invalid: {other}"),
    }
}

fn describe_cert_path_error(why: &webpki::Error) -> String {
    let words = match why {
        webpki::Error::CaUsedAsEndEntity => {
            "is that of a CA (basicConstraints CA:true): issue one with CA:false"
        }
        webpki::Error::EndEntityUsedAsCa => {
            "is signed by a certificate that is not a CA (basicConstraints CA:true is missing)"
        }
        webpki::Error::UnsupportedCertVersion => {
            "has version 1, without extensions: sign it with subjectAltName"
        }
        webpki::Error::PathLenConstraintViolated => {
            "has more intermediate CAs than one of its CAs allows (pathlen)"
        }
        webpki::Error::NameConstraintViolation | webpki::Error::UnsupportedNameType => {
            "has a name that the name constraints of its CA do not allow"
        }
        webpki::Error::UnsupportedCriticalExtension => "has a critical extension that is not known",
        other => return format!("is invalid: {other}"),
    };
    words.to_owned()
}

fn describe_alert(alert: Alert) -> String {
    match alert {
        // `DecryptError` occurs when another CA has the same name.
        Alert::UnknownCA | Alert::DecryptError => {
            format!("{CERTIFICATE_REFUSED}, which was not issued by a CA that it trusts")
        }
        Alert::CertificateExpired => {
            format!(
                "{CERTIFICATE_REFUSED}, which has expired, unless the clock of its host is wrong"
            )
        }
        Alert::CertificateRevoked => {
            format!("{CERTIFICATE_REFUSED}, which was revoked")
        }
        Alert::CertificateRequired => "it requires a certificate".to_owned(),
        Alert::BadCertificate | Alert::CertificateUnknown => {
            format!("{CERTIFICATE_REFUSED}; its log has the reason")
        }
        other => format!("it closed the TLS connection: {other:?}"),
    }
}
