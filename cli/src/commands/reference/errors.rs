//! The page about error codes and exit codes.

use dagmar_common::error::{Code, Error};
use dagmar_compiler::DiagnosticCode;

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

    for (is_warning, heading, introduction) in [
        (
            false,
            "Pipeline errors",
            "`dagmar lint` reports all of them at once. No run starts.",
        ),
        (
            true,
            "Pipeline warnings",
            "`dagmar lint` and `dagmar run` print them. The run still starts.",
        ),
    ] {
        page.heading(2, heading);
        page.paragraph(introduction);
        let codes = DiagnosticCode::ALL
            .iter()
            .filter(|code| code.is_warning() == is_warning);
        let rows = codes.map(|code| {
            [
                code.to_string(),
                escape(code.explanation()),
                escape(code.fix()),
            ]
        });
        page.table(["Code", "Meaning", "Fix"], rows);
    }

    page.heading(2, "Exit codes");
    let rows = Exit::ALL.map(|exit| [(exit as u8).to_string(), escape(exit.meaning())]);
    page.table(["Exit code", "Meaning"], rows);
    page
}
