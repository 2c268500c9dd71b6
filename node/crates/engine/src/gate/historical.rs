//! Serves an app that reads a historical view of a database (`at=` in its URI).

use super::session::{Session, SessionError};
use crate::node::Node;
use crate::node::archived::HistoryError;
use futures_util::future::BoxFuture;
use quire_node_archive::history::point_in_time::PointInTime;
use quire_node_archive::history::view::HistoricalView;
use quire_vfs::format::PageNo;
use quire_vfs::gate::proto::{HistoricalState, Refusal, RefusalCode, Request, Response};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

/// The maximum time to wait for a historical state.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// Maximum number of connections to historical views. Each takes up to 16 MiB for pages, and 24 bytes for each page of the
/// database.
const MAX_CONNECTIONS: usize = 32;
static PERMITS: Semaphore = Semaphore::const_new(MAX_CONNECTIONS);

/// Where the gate gets historical views.
pub trait ViewSource: Send + Sync {
    /// The database as of `point`. Waits up to `max_wait` for the archive to have that state.
    fn view<'a>(
        &'a self,
        node: &'a Arc<Node>,
        database: &'a str,
        point: PointInTime,
        max_wait: Duration,
    ) -> BoxFuture<'a, Result<Arc<HistoricalView>, HistoryError>>;
}

impl Session {
    /// Finds the state, and sends its pages until the app closes the connection.
    pub(super) async fn serve_historical(
        &mut self,
        views: &dyn ViewSource,
        name: &str,
        at: &str,
        wait: Duration,
    ) -> Result<(), SessionError> {
        let Ok(_permit) = PERMITS.try_acquire() else {
            let why =
                format!("{MAX_CONNECTIONS} connections to historical views are open on this node; close one");
            return self.send(&Response::Refused(Refusal::new(RefusalCode::Busy, why))).await;
        };
        let view = match self.find_view(views, name, at, wait.min(MAX_WAIT)).await {
            Ok(view) => view,
            Err(refusal) => return self.send(&Response::Refused(refusal)).await,
        };
        let (page_size, pages) = (view.page_size(), view.pages());
        let state = HistoricalState { page_size, pages, index: view.index, time: view.time };
        self.send(&Response::Historical(state)).await?;
        while let Some(message) = self.inbox.next().await? {
            let Request::Page { page } = Request::decode(&message)? else {
                return Err(SessionError::Order("a historical view is read-only"));
            };
            let response = read(view.clone(), page).await;
            self.send(&response.unwrap_or_else(Response::Refused)).await?;
        }
        Ok(())
    }

    async fn find_view(
        &self,
        views: &dyn ViewSource,
        name: &str,
        at: &str,
        wait: Duration,
    ) -> Result<Arc<HistoricalView>, Refusal> {
        let invalid = |why: String| Refusal::new(RefusalCode::Invalid, why);
        quire_node_util::name::check(name).map_err(|why| invalid(why.to_string()))?;
        let point = at.parse::<PointInTime>().map_err(|why| invalid(why.to_string()))?;
        views.view(&self.node, name, point, wait).await.map_err(|error| {
            let code = if error.is_absent() { RefusalCode::NotFound } else { RefusalCode::Unavailable };
            Refusal::new(code, error.to_string())
        })
    }
}

async fn read(view: Arc<HistoricalView>, page: PageNo) -> Result<Response, Refusal> {
    if page.0 == 0 || page.0 > view.pages() {
        return Err(Refusal::new(RefusalCode::Invalid, format!("this historical view has no page {page}")));
    }
    let failed = |why: String| Refusal::new(RefusalCode::Unavailable, why);
    let image = spawn_blocking(move || view.image(page)).await;
    let image = image.map_err(|error| failed(error.to_string()))?;
    Ok(Response::Page(image.map_err(|error| failed(error.to_string()))?.into()))
}
