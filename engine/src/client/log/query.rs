//! Queries of a group's state machine, which travel like the log's calls.

use std::sync::Arc;

use super::Log;
use crate::api::batch::Entries;
use crate::api::error::{Error, ErrorKind};
use crate::api::limits::QUERY_BYTES_MAX;
use crate::api::reads::Consistency;
use crate::codec::wire::log_calls::{LogOutcome, Operation};
use crate::codec::wire::queries::QueryFailure;

impl Log {
    /// The timeout begins with this call, and the request is copied.
    pub(crate) fn query(
        self,
        consistency: Consistency,
        request: &[u8],
    ) -> impl Future<Output = Result<Vec<u8>, Error>> + Send + use<> {
        let deadline = self.deadline();
        let entries = entries_of(request);
        async move {
            match self.retry(Operation::Query(consistency), &entries?, deadline, response_in).await {
                Ok(response) => Ok(response?),
                Err(error) => Err(error.into()),
            }
        }
    }
}

fn entries_of(request: &[u8]) -> Result<Arc<Entries>, Error> {
    let bytes = request.len();
    if bytes > QUERY_BYTES_MAX {
        return Err(Error::new(
            ErrorKind::TooLarge,
            format_args!("the query has {bytes} bytes, and the limit is 1 MiB"),
        ));
    }
    Ok(Arc::new(Entries::one(request).expect("an entry may be larger than a query")))
}

fn response_in(outcome: &LogOutcome) -> Option<Result<Vec<u8>, QueryFailure>> {
    if let LogOutcome::Queried(response) = outcome { Some(response.clone()) } else { None }
}
