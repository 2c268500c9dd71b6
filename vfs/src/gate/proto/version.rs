//! Which versions of Quire work together on one machine: a node, and the extensions, runners and commands that use it.
//!
//! Each side refuses the other if that is older than [`ProductVersion::OLDEST_SUPPORTED`].
//!
//! | program | states its version in | 0.7.0 doesn't, and is known by |
//! |---|---|---|
//! | extension | Version, after Hello | flag 64 of Hello. Those since 0.4.0 send the same bytes, and pass for 0.7.0 |
//! | runner | each report | a question without a version |
//! | node, to an extension | Welcome | its response to Output |
//! | node, to a runner | each summary | the key `has_passed_release` |
//! | node, to a command | the header `x-rqlite-version` | |

use std::fmt;

/// A version of Quire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProductVersion(pub u16, pub u16, pub u16);

impl ProductVersion {
    /// That of this build.
    pub const CURRENT: ProductVersion = ProductVersion(
        number(env!("CARGO_PKG_VERSION_MAJOR")),
        number(env!("CARGO_PKG_VERSION_MINOR")),
        number(env!("CARGO_PKG_VERSION_PATCH")),
    );
    /// The previous release.
    pub const OLDEST_SUPPORTED: ProductVersion = ProductVersion(0, 7, 0);
    /// The last release that doesn't always state its version.
    pub const UNSTATED: ProductVersion = ProductVersion(0, 7, 0);

    /// Reads `1.2.3`, and ignores a suffix such as `-rc.1`.
    pub fn parse(text: &str) -> Option<ProductVersion> {
        let mut numbers = text.split(['.', '-', '+']).map(|number| number.parse().ok());
        Some(ProductVersion(numbers.next()??, numbers.next()??, numbers.next()??))
    }
}

const fn number(digits: &str) -> u16 {
    match u16::from_str_radix(digits, 10) {
        Ok(number) => number,
        Err(_) => 0,
    }
}

impl fmt::Display for ProductVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

/// A program at the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counterpart {
    /// The VFS in an app.
    Extension,
    /// `quire run`.
    Runner,
    /// A node.
    Node,
}

impl Counterpart {
    /// Fails if this program is too old. `None` stands for one that is known to predate [`ProductVersion::UNSTATED`].
    pub fn check(self, version: Option<ProductVersion>) -> Result<(), UnsupportedVersion> {
        if version < Some(ProductVersion::OLDEST_SUPPORTED) {
            return Err(UnsupportedVersion { program: self, version });
        }
        Ok(())
    }
}

/// A program is too old to work with this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnsupportedVersion {
    /// That program.
    pub program: Counterpart,
    /// Its version, if it has stated one.
    pub version: Option<ProductVersion>,
}

impl fmt::Display for UnsupportedVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, remedy) = match self.program {
            Counterpart::Extension => (
                "the app's extension",
                "update its language package, or run `quire extension --install DIR`, and restart the app",
            ),
            Counterpart::Runner => ("the app's `quire run`", "restart it with the node's `quire`"),
            Counterpart::Node => ("the node", "upgrade the node; see `quire manual upgrade`"),
        };
        let stated = self.version.map(|version| format!(" ({version})")).unwrap_or_default();
        let (own, oldest) = (ProductVersion::CURRENT, ProductVersion::OLDEST_SUPPORTED);
        write!(f, "{name} is too old{stated}, as Quire {own} needs {oldest} or later: {remedy}")
    }
}

impl std::error::Error for UnsupportedVersion {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        let is_supported = |text| Counterpart::Node.check(ProductVersion::parse(text)).is_ok();
        for text in ["0.7.0", "0.10.0", "1.0.0-rc.1", env!("CARGO_PKG_VERSION")] {
            assert!(is_supported(text), "{text}");
        }
        for text in ["0.6.99", "0.7", "", "new"] {
            assert!(!is_supported(text), "{text}");
        }
        assert_eq!(ProductVersion::parse(env!("CARGO_PKG_VERSION")), Some(ProductVersion::CURRENT));
    }
}
