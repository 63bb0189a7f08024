//! Calls to `ScheduleService`.

use dagmar_common::error::Error;
use dagmar_common::time::WallTime;
use dagmar_proto::convert::wall_time;
use dagmar_proto::v1;
use dagmar_proto::v1::schedule_service_client::ScheduleServiceClient;

use crate::Client;

impl Client {
    /// Returns the schedule's next due time.
    pub fn set_schedule(&self, schedule: v1::Schedule) -> Result<Option<WallTime>, Error> {
        let mut service = ScheduleServiceClient::new(self.connection());
        let request = v1::SetScheduleRequest { schedule: Some(schedule) };
        let set = self.ask(|_| async move { service.set_schedule(request).await })?;
        Ok(set.next_time.as_ref().map(wall_time))
    }

    pub fn schedules(&self) -> Result<Vec<v1::ScheduleSummary>, Error> {
        let mut service = ScheduleServiceClient::new(self.connection());
        let request = v1::ListSchedulesRequest {};
        self.ask(|_| async move { service.list_schedules(request).await }).map(|it| it.schedules)
    }

    pub fn remove_schedule(&self, name: &str) -> Result<(), Error> {
        let mut service = ScheduleServiceClient::new(self.connection());
        let request = v1::RemoveScheduleRequest { name: name.to_owned() };
        self.ask(|_| async move { service.remove_schedule(request).await }).map(|_| ())
    }
}
