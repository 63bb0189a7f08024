//! Generates `docs/reference/errors.md` from the declarations of error codes and exit codes.

use dagmar_compiler::DiagnosticCode;
use dagmar_types::error::{Code, Error};

use super::markdown::{Page, code_list, escape};
use crate::exit::Exit;

pub fn page() -> Page {
    let mut page = Page::new("Error reference", "the declarations of the codes");
    page.paragraph(
        "Every error and warning has a code, which does not change between versions. \
         `dagmar help E0102` explains a code in the terminal.",
    );

    page.heading(2, "Command and API errors");
    page.paragraph("With `-o json` and in the API, an error has the fields `code` and `reason`.");
    let rows = Code::ALL.map(|code| {
        let exit = Exit::from_error(&Error::new(code, "")) as u8;
        let explanation = escape(code.explanation());
        let fix = escape(code.fix());
        [
            code.to_string(),
            code_list([code.reason()]),
            exit.to_string(),
            explanation,
            fix,
        ]
    });
    page.table(["Code", "Reason", "Exit code", "Meaning", "Fix"], rows);

    page.heading(2, "Pipeline errors");
    page.paragraph("`dagmar lint` reports all of them at once. No run starts.");
    diagnostics_table(&mut page, |code| !code.is_warning());

    page.heading(2, "Pipeline warnings");
    page.paragraph("`dagmar lint` and `dagmar run` print them. The run still starts.");
    diagnostics_table(&mut page, |code| code.is_warning());

    page.heading(2, "Exit codes");
    let rows = Exit::ALL.map(|exit| [(exit as u8).to_string(), escape(exit.meaning())]);
    page.table(["Exit code", "Meaning"], rows);
    page
}

fn diagnostics_table(page: &mut Page, is_listed: fn(&DiagnosticCode) -> bool) {
    let codes = DiagnosticCode::ALL.iter().filter(|code| is_listed(code));
    let rows = codes.map(|code| {
        [
            code.to_string(),
            escape(code.explanation()),
            escape(code.fix()),
        ]
    });
    page.table(["Code", "Meaning", "Fix"], rows);
}
