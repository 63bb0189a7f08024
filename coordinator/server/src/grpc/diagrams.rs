//! `dagmar.v1.DiagramService`: timelines and graphs of runs, for the web UI.

use dagmar_proto::convert::{timeline_query, timeline_response};
use dagmar_proto::v1;
use dagmar_proto::v1::diagram_service_server::DiagramService;
use dagmar_types::error::Error;
use tonic::Request;

use super::runs::{RunGrpc, run_of_call};

impl DiagramService for RunGrpc {
    async fn get_timeline(
        &self,
        request: Request<v1::GetTimelineRequest>,
    ) -> Result<v1::GetTimelineResponse, Error> {
        let request = request.into_inner();
        let run = run_of_call(&request.run_id)?;
        let query = timeline_query(request)?;
        self.blocking(move |runs| {
            let summary = runs.summary(&run)?;
            let timeline = runs.timeline(&run, &query)?;
            Ok(timeline_response(&summary, &timeline, &query.path))
        })
        .await
    }

    async fn get_diagram(
        &self,
        request: Request<v1::GetDiagramRequest>,
    ) -> Result<v1::GetDiagramResponse, Error> {
        let request = request.into_inner();
        self.blocking(move |runs| runs.diagram(&request)).await
    }
}
