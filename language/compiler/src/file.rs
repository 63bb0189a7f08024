//! Reading of pipeline and parameter files, with checks of size and encoding.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use dagmar_types::limits::PIPELINE_FILE_BYTES_MAX;

use crate::diagnostic::{DiagnosticCode, Diagnostics};

/// Reads the text of a pipeline or parameters file.
pub fn read_file(path: &Path) -> Result<String, Diagnostics> {
    let name = path.display();
    let fail = |error: io::Error| {
        let reason = match error.kind() {
            io::ErrorKind::NotFound => "no such file".to_owned(),
            io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
            io::ErrorKind::IsADirectory => "is a directory".to_owned(),
            _ => error.to_string(),
        };
        Diagnostics::file_error(
            DiagnosticCode::File,
            format!("cannot read {name}: {reason}"),
            None,
        )
    };

    // A device or a pipe has no known length, so read one byte past the limit to detect an excess.
    let max = PIPELINE_FILE_BYTES_MAX as u64 + 1;
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(fail)?;
    file.take(max).read_to_end(&mut bytes).map_err(fail)?;
    if bytes.len() > PIPELINE_FILE_BYTES_MAX {
        return Err(too_large());
    }

    let is_utf16 = bytes.starts_with(&[0xff, 0xfe]) || bytes.starts_with(&[0xfe, 0xff]);
    String::from_utf8(bytes).map_err(|error| {
        let at = error.utf8_error().valid_up_to();
        let hint = if is_utf16 {
            "the file looks like UTF-16; "
        } else {
            ""
        };
        let message = format!("{name} is not valid UTF-8 at byte {at}");
        let help = format!("{hint}save it as UTF-8");
        Diagnostics::file_error(DiagnosticCode::File, message, Some(help))
    })
}

pub(crate) fn too_large() -> Diagnostics {
    let message = format!(
        "the file is larger than {} MiB",
        PIPELINE_FILE_BYTES_MAX >> 20
    );
    let help = "submit larger pipelines as a graph through the API".to_owned();
    Diagnostics::file_error(DiagnosticCode::TooLarge, message, Some(help))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(bytes: &[u8], expected: &str) {
        let file = tempfile::NamedTempFile::new().expect("create a temporary file");
        let path = file.path();
        std::fs::write(path, bytes).expect("write the file");
        let outcome = read_file(path);
        let text = match outcome {
            Ok(text) => text,
            Err(diagnostics) => diagnostics
                .render(false)
                .replace(&path.display().to_string(), "FILE"),
        };
        assert_eq!(text, expected);
    }

    #[test]
    fn a_file_that_is_not_text_is_rejected() {
        check("steps: ä".as_bytes(), "steps: ä");
        check(
            b"steps: \xff\xfe",
            "error[E0126]: FILE is not valid UTF-8 at byte 7\n |\n = help: save it as UTF-8\n\n\
             Found 1 error.\n",
        );
        check(
            b"\xff\xfes\0t\0e\0",
            "error[E0126]: FILE is not valid UTF-8 at byte 0\n |\n = help: the file looks like \
             UTF-16; save it as UTF-8\n\nFound 1 error.\n",
        );
    }

    #[test]
    fn reading_an_endless_device_stops_at_the_limit() {
        let diagnostics = read_file(Path::new("/dev/zero")).expect_err("an oversized file");
        assert_eq!(
            diagnostics.iter().next().map(|diagnostic| diagnostic.code),
            Some(DiagnosticCode::TooLarge)
        );
    }

    #[test]
    fn a_missing_file_and_a_directory_have_distinct_errors() {
        let missing = read_file(Path::new("/nowhere/p.yaml")).expect_err("a missing file");
        let message =
            |diagnostics: &Diagnostics| diagnostics.iter().next().map(|d| d.message.clone());
        let expected = "cannot read /nowhere/p.yaml: no such file";
        assert_eq!(message(&missing).as_deref(), Some(expected));
        let directory = read_file(Path::new("/")).expect_err("a directory");
        assert_eq!(
            message(&directory).as_deref(),
            Some("cannot read /: is a directory")
        );
    }
}
