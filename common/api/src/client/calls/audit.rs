//! Reads a cluster's audit log, the record of who has made which request.

use dagmar_proto::v1;
use dagmar_types::error::Error;

use crate::client::Client;

impl Client {
    /// Lists audit records, newest first. A coordinator limits the size of its pages, so this joins
    /// as many as it takes to return `request.page_size` records.
    pub fn audit_records(
        &self,
        mut request: v1::ListAuditRecordsRequest,
    ) -> Result<v1::ListAuditRecordsResponse, Error> {
        let mut all = v1::ListAuditRecordsResponse::default();
        loop {
            let page = self.call(request.clone())?;
            request.page_size = request.page_size.saturating_sub(page.records.len() as u32);
            request.page_token = page.next_page_token;
            all.records.extend(page.records);
            all.warnings.extend(page.warnings);
            if request.page_size == 0 || request.page_token.is_empty() {
                all.next_page_token = request.page_token;
                return Ok(all);
            }
        }
    }
}
