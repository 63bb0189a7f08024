//! `dagmar.v1.DiagramService`: timelines and graphs of runs, for the web UI.

use dagmar_diagram::{SvgLinks, draw};
use dagmar_proto::convert::{timeline_question, timeline_response};
use dagmar_proto::v1;
use dagmar_proto::v1::diagram_service_server::DiagramService;
use tonic::{Request, Response, Status};

use super::runs::{malformed, run_id};
use crate::grpc::runs::RunGrpc;
use dagmar_api::RunService;

#[tonic::async_trait]
impl DiagramService for RunGrpc {
    async fn get_timeline(
        &self,
        request: Request<v1::GetTimelineRequest>,
    ) -> Result<Response<v1::GetTimelineResponse>, Status> {
        let request = request.into_inner();
        let run = run_id(&request.run_id)?;
        let question = timeline_question(request).map_err(malformed)?;
        let answer = self.ask(move |runs| {
            let summary = runs.summary(&run)?;
            let timeline = runs.timeline(&run, &question)?;
            Ok(timeline_response(&summary, &timeline, &question.path))
        });
        Ok(Response::new(answer.await?))
    }

    async fn get_diagram(
        &self,
        request: Request<v1::GetDiagramRequest>,
    ) -> Result<Response<v1::GetDiagramResponse>, Status> {
        let request = request.into_inner();
        let run = run_id(&request.run_id)?;
        let draw = move |runs: &dyn RunService| {
            let run_log = runs.run_log(&run)?;
            let links = match &*request.link_prefix {
                "" => SvgLinks::None,
                address => SvgLinks::To(address),
            };
            draw(&run_log.decode_graph()?, run_log.entries, links)
        };
        Ok(Response::new(v1::GetDiagramResponse { svg: self.ask(draw).await? }))
    }
}
