//! Reads when an X.509 certificate expires (RFC 5280, section 4.1).

use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, BERReaderSeq, Tag};

/// A certificate's `notAfter`, in seconds since 1970; `None` if it is malformed.
pub(super) fn not_after(der: &[u8]) -> Option<i64> {
    let signed_part = |fields: &mut BERReaderSeq<'_, '_>| {
        fields.read_optional(|version| version.read_tagged(Tag::context(0), |it| it.read_der()))?;
        // The serial number, the signature's algorithm and the issuer.
        for _ in 0..3 {
            fields.next().read_der()?;
        }
        let end = fields.next().read_sequence(|validity| {
            validity.next().read_der()?;
            time(validity.next())
        })?;
        skip_rest(fields).map(|()| end)
    };
    let parsed = yasna::parse_der(der, |certificate| {
        certificate.read_sequence(|parts| {
            let end = parts.next().read_sequence(signed_part)?;
            skip_rest(parts).map(|()| end)
        })
    });
    parsed.ok()
}

fn time(reader: BERReader<'_, '_>) -> ASN1Result<i64> {
    Ok(match reader.lookahead_tag()? == TAG_UTCTIME {
        true => reader.read_utctime()?.datetime().unix_timestamp(),
        false => reader.read_generalized_time()?.datetime().unix_timestamp(),
    })
}

fn skip_rest(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<()> {
    while fields.read_optional(|field| field.read_der())?.is_some() {}
    Ok(())
}
