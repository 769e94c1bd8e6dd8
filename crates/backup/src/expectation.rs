//! Tells the cluster that a backup is expected, so that `status` says if none succeeds.

use std::time::Duration;

use swarmmq_admin::export::{ExportRequest, ExportStep, NOTHING_SAVED};
use swarmmq_client::{AdminRequest, AdminResponse, Code, Error as ClientError, SwarmMq};
use swarmmq_protocol::id::ShardId;

use crate::{Error, shard_copy::is_temporary};

/// Longest wait for the cluster. A backup that it has failed should not wait for it twice.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(5);

/// Begins a backup before its location is opened. A cluster without a backup expects one from its
/// first export on, however the command ends.
pub async fn announce(client: &SwarmMq) -> Result<(), Error> {
    let export = ExportRequest { shard: ShardId::CLUSTER, step: ExportStep::Begin { after: None } };
    match request(client, AdminRequest::Export(export)).await {
        // The backup waits for the cluster, and its own export has the same effect.
        Err(error) if is_temporary(&error) => Ok(()),
        response => response.map(drop),
    }
}

/// Lets `status` list a problem until a backup succeeds. It changes nothing while a following
/// backup is expected: the lag of that one tells what a restore would lack.
pub async fn report_nothing_saved(client: &SwarmMq) -> Result<(), Error> {
    let status = request(client, AdminRequest::Status).await?;
    if matches!(status, Some(AdminResponse::Status(report)) if report.backup_lag_ms.is_none()) {
        request(client, AdminRequest::BackupFollowed(Some(NOTHING_SAVED))).await?;
    }
    Ok(())
}

async fn request(client: &SwarmMq, request: AdminRequest) -> Result<Option<AdminResponse>, Error> {
    let late = ClientError::Unknown { code: Code::Deadline, message: "no answer in time".into() };
    let response = tokio::time::timeout(RESPONSE_TIME_MAX, client.admin(request)).await;
    response.unwrap_or(Err(late)).map_err(|error| Error::Cluster(ShardId::CLUSTER, error))
}
