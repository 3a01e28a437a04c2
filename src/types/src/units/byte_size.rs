//! Human-readable byte sizes.

use std::fmt;

/// A number of bytes that is displayed with three significant digits in decimal units: `248 GB`, `5.91 TB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteSize(pub u64);

const UNITS: [&str; 6] = ["kB", "MB", "GB", "TB", "PB", "EB"];

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 < 1_000 {
            return write!(f, "{} B", self.0);
        }

        let mut size = self.0 as f64 / 1_000.0;
        let mut units = UNITS.iter();
        let mut unit = units.next();
        // 999.5 would be shown as 1000.
        while size >= 999.5 {
            size /= 1_000.0;
            unit = units.next();
        }

        let decimals = match size {
            99.95.. => 0,
            9.995.. => 1,
            _ => 2,
        };
        write!(f, "{size:.decimals$} {}", unit.unwrap_or(&"EB"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_three_digits() {
        for (bytes, shown) in [
            (0, "0 B"),
            (999, "999 B"),
            (1_000, "1.00 kB"),
            (24_600_000, "24.6 MB"),
            (99_960_000, "100 MB"),
            (999_999_999, "1.00 GB"),
            (5_910_000_000_000, "5.91 TB"),
            (u64::MAX, "18.4 EB"),
        ] {
            assert_eq!(ByteSize(bytes).to_string(), shown);
        }
    }
}
