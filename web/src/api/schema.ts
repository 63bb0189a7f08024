// Generated from the OpenAPI document by `npm run types`. Do not edit.

export interface UnaryMethods {
    "RunService/SubmitRun": { request: SubmitRunRequest; response: SubmitRunResponse };
    "RunService/ListRuns": { request: ListRunsRequest; response: ListRunsResponse };
    "RunService/ResolveRun": { request: ResolveRunRequest; response: ResolveRunResponse };
    "RunService/GetProgress": { request: GetProgressRequest; response: GetProgressResponse };
    "RunService/CancelRun": { request: CancelRunRequest; response: CancelRunResponse };
    "RunService/PauseRun": { request: PauseRunRequest; response: PauseRunResponse };
    "RunService/ResumeRun": { request: ResumeRunRequest; response: ResumeRunResponse };
    "RunService/RetryRun": { request: RetryRunRequest; response: RetryRunResponse };
    "RunService/PlanRun": { request: PlanRunRequest; response: PlanRunResponse };
    "RunService/ReproduceRun": { request: ReproduceRunRequest; response: ReproduceRunResponse };
    "RunService/GetReproductionReport": { request: GetReproductionReportRequest; response: GetReproductionReportResponse };
    "RunService/RemoveRuns": { request: RemoveRunsRequest; response: RemoveRunsResponse };
    "RunService/CollectGarbage": { request: CollectGarbageRequest; response: CollectGarbageResponse };
    "RunService/GetRunSizes": { request: GetRunSizesRequest; response: GetRunSizesResponse };
    "RunService/SetAlias": { request: SetAliasRequest; response: SetAliasResponse };
    "RunService/ListAliases": { request: ListAliasesRequest; response: ListAliasesResponse };
    "RunService/InvalidateRun": { request: InvalidateRunRequest; response: InvalidateRunResponse };
    "RunService/GetResultStatus": { request: GetResultStatusRequest; response: GetResultStatusResponse };
    "RunService/ListDeliveries": { request: ListDeliveriesRequest; response: ListDeliveriesResponse };
    "RunService/DeliverRuns": { request: DeliverRunsRequest; response: DeliverRunsResponse };
    "RunService/DiffRuns": { request: DiffRunsRequest; response: DiffRunsResponse };
    "RunService/GetArtifact": { request: GetArtifactRequest; response: GetArtifactResponse };
    "RunService/GetLineage": { request: GetLineageRequest; response: GetLineageResponse };
    "RunService/ApproveStep": { request: ApproveStepRequest; response: ApproveStepResponse };
    "RunService/ExplainRun": { request: ExplainRunRequest; response: ExplainRunResponse };
    "RunService/EstimateEndTime": { request: EstimateEndTimeRequest; response: EstimateEndTimeResponse };
    "RunService/GetCaller": { request: GetCallerRequest; response: GetCallerResponse };
    "DiagramService/GetTimeline": { request: GetTimelineRequest; response: GetTimelineResponse };
    "DiagramService/GetDiagram": { request: GetDiagramRequest; response: GetDiagramResponse };
    "StepService/GetStep": { request: GetStepRequest; response: GetStepResponse };
    "StepService/ListFailures": { request: ListFailuresRequest; response: ListFailuresResponse };
    "StepService/ListRunningSteps": { request: ListRunningStepsRequest; response: ListRunningStepsResponse };
    "StepService/ListItems": { request: ListItemsRequest; response: ListItemsResponse };
    "PipelineService/DeployPipeline": { request: DeployPipelineRequest; response: DeployPipelineResponse };
    "PipelineService/ListPipelines": { request: ListPipelinesRequest; response: ListPipelinesResponse };
    "PipelineService/GetPipeline": { request: GetPipelineRequest; response: GetPipelineResponse };
    "PipelineService/DiffPipelineVersions": { request: DiffPipelineVersionsRequest; response: DiffPipelineVersionsResponse };
    "PipelineService/StartPipeline": { request: StartPipelineRequest; response: StartPipelineResponse };
    "PipelineService/PausePipeline": { request: PausePipelineRequest; response: PausePipelineResponse };
    "PipelineService/RollBackPipeline": { request: RollBackPipelineRequest; response: RollBackPipelineResponse };
    "PipelineService/DeployRelease": { request: DeployReleaseRequest; response: DeployReleaseResponse };
    "PipelineService/RollBackRelease": { request: RollBackReleaseRequest; response: RollBackReleaseResponse };
    "PipelineService/ListReleases": { request: ListReleasesRequest; response: ListReleasesResponse };
    "PipelineService/RemovePipeline": { request: RemovePipelineRequest; response: RemovePipelineResponse };
    "PipelineService/Adopt": { request: AdoptRequest; response: AdoptResponse };
    "PipelineService/CreateBackfill": { request: CreateBackfillRequest; response: CreateBackfillResponse };
    "PipelineService/ListBackfills": { request: ListBackfillsRequest; response: ListBackfillsResponse };
    "PipelineService/UpdateBackfill": { request: UpdateBackfillRequest; response: UpdateBackfillResponse };
    "OverviewService/ListPipelineOverviews": { request: ListPipelineOverviewsRequest; response: ListPipelineOverviewsResponse };
    "OverviewService/ListAttentionItems": { request: ListAttentionItemsRequest; response: ListAttentionItemsResponse };
    "WorkerService/GetNextRemoval": { request: GetNextRemovalRequest; response: Removal };
    "PoolService/SetPool": { request: SetPoolRequest; response: SetPoolResponse };
    "PoolService/ListPools": { request: ListPoolsRequest; response: ListPoolsResponse };
    "PoolService/RemovePool": { request: RemovePoolRequest; response: RemovePoolResponse };
    "NamespaceService/CreateNamespace": { request: CreateNamespaceRequest; response: CreateNamespaceResponse };
    "NamespaceService/ListNamespaces": { request: ListNamespacesRequest; response: ListNamespacesResponse };
    "NamespaceService/UpdateNamespace": { request: UpdateNamespaceRequest; response: UpdateNamespaceResponse };
    "NamespaceService/RemoveNamespace": { request: RemoveNamespaceRequest; response: RemoveNamespaceResponse };
    "WorkerAdminService/ListWorkers": { request: ListWorkersRequest; response: ListWorkersResponse };
    "WorkerAdminService/GetQueue": { request: GetQueueRequest; response: GetQueueResponse };
    "WorkerAdminService/DrainWorker": { request: DrainWorkerRequest; response: DrainWorkerResponse };
    "WorkerAdminService/RemoveWorker": { request: RemoveWorkerRequest; response: RemoveWorkerResponse };
    "BlobService/GetStore": { request: GetStoreRequest; response: GetStoreResponse };
    "BlobService/PinBlobs": { request: PinBlobsRequest; response: PinBlobsResponse };
    "BlobService/FindMissingBlobs": { request: FindMissingBlobsRequest; response: FindMissingBlobsResponse };
    "BlobService/GetTransferOptions": { request: GetTransferOptionsRequest; response: GetTransferOptionsResponse };
    "BlobService/ProbeStore": { request: ProbeStoreRequest; response: ProbeStoreResponse };
    "BlobService/SignUpload": { request: SignUploadRequest; response: SignUploadResponse };
    "BlobService/SignDownload": { request: SignDownloadRequest; response: SignDownloadResponse };
    "BlobService/FindMissingChunks": { request: FindMissingChunksRequest; response: FindMissingChunksResponse };
    "BlobService/DiscardCorruptBlob": { request: DiscardCorruptBlobRequest; response: DiscardCorruptBlobResponse };
    "BlobService/PutCheckpoint": { request: PutCheckpointRequest; response: PutCheckpointResponse };
    "BlobService/GetCheckpoint": { request: GetCheckpointRequest; response: GetCheckpointResponse };
    "BlobService/RegisterFiles": { request: RegisterFilesRequest; response: RegisterFilesResponse };
    "BlobService/ReserveScratch": { request: ReserveScratchRequest; response: ReserveScratchResponse };
    "BlobService/PutCacheEntries": { request: PutCacheEntriesRequest; response: PutCacheEntriesResponse };
    "BlobService/GetCacheEntry": { request: GetCacheEntryRequest; response: GetCacheEntryResponse };
    "BlobService/PrefetchCacheEntries": { request: PrefetchCacheEntriesRequest; response: PrefetchCacheEntriesResponse };
    "BlobService/GetCacheSalt": { request: GetCacheSaltRequest; response: GetCacheSaltResponse };
    "AccessService/Join": { request: JoinRequest; response: JoinResponse };
    "AccessService/RenewCertificate": { request: RenewCertificateRequest; response: RenewCertificateResponse };
    "AccessService/CreateToken": { request: CreateTokenRequest; response: CreateTokenResponse };
    "AccessService/ListIdentities": { request: ListIdentitiesRequest; response: ListIdentitiesResponse };
    "AccessService/SetRole": { request: SetRoleRequest; response: SetRoleResponse };
    "AccessService/Revoke": { request: RevokeRequest; response: RevokeResponse };
    "AccessService/RemoveMember": { request: RemoveMemberRequest; response: RemoveMemberResponse };
    "ClusterService/GetStatus": { request: GetStatusRequest; response: GetStatusResponse };
    "ClusterService/GetHealth": { request: GetHealthRequest; response: GetHealthResponse };
    "ClusterService/ListMembers": { request: ListMembersRequest; response: ListMembersResponse };
    "ClusterService/SetMaintenance": { request: SetMaintenanceRequest; response: SetMaintenanceResponse };
    "ClusterService/GetMaintenance": { request: GetMaintenanceRequest; response: GetMaintenanceResponse };
    "ClusterService/TransferLeadership": { request: TransferLeadershipRequest; response: TransferLeadershipResponse };
    "ClusterService/RemoveCoordinator": { request: RemoveCoordinatorRequest; response: RemoveCoordinatorResponse };
    "AuditService/ListAuditRecords": { request: ListAuditRecordsRequest; response: ListAuditRecordsResponse };
    "AuditService/AppendAuditRecords": { request: AppendAuditRecordsRequest; response: AppendAuditRecordsResponse };
    "PeerService/Handshake": { request: HandshakeRequest; response: HandshakeResponse };
    "PeerService/AddLearner": { request: AddLearnerRequest; response: AddLearnerResponse };
    "PeerService/ReportFailure": { request: ReportFailureRequest; response: ReportFailureResponse };
    "WebService/GetSession": { request: GetSessionRequest; response: GetSessionResponse };
    "WebService/CreateArtifactUrl": { request: CreateArtifactUrlRequest; response: CreateArtifactUrlResponse };
    "LoginService/GetLoginOptions": { request: GetLoginOptionsRequest; response: GetLoginOptionsResponse };
    "LoginService/StartDeviceLogin": { request: StartDeviceLoginRequest; response: StartDeviceLoginResponse };
    "LoginService/StartBrowserLogin": { request: StartBrowserLoginRequest; response: StartBrowserLoginResponse };
    "LoginService/Login": { request: LoginRequest; response: LoginResponse };
    "LoginService/Logout": { request: LogoutRequest; response: LogoutResponse };
}

export interface StreamingMethods {
    "RunService/GetRun": { request: GetRunRequest; response: GetRunResponse };
    "RunService/WatchRun": { request: WatchRunRequest; response: WatchRunResponse };
    "RunService/ReadLogs": { request: ReadLogsRequest; response: ReadLogsResponse };
    "RunService/GetRunLog": { request: GetRunLogRequest; response: GetRunLogResponse };
    "RunService/GetMetrics": { request: GetMetricsRequest; response: GetMetricsResponse };
    "RunService/ListArtifacts": { request: ListArtifactsRequest; response: ListArtifactsResponse };
    "RunService/ReadArtifact": { request: ReadArtifactRequest; response: ReadArtifactResponse };
    "BlobService/HoldPins": { request: HoldPinsRequest; response: HoldPinsResponse };
    "BlobService/GetBlobs": { request: GetBlobsRequest; response: BlobChunk };
    "BlobService/ReadBlob": { request: ReadBlobRequest; response: ReadBlobResponse };
    "ClusterService/GetBackup": { request: GetBackupRequest; response: GetBackupResponse };
}

export type paths = Record<string, never>;
export type webhooks = Record<string, never>;
export interface components {
    schemas: {
        AddLearnerRequest: {
            replicaId?: number;
        };
        AddLearnerResponse: Record<string, never>;
        /** @description A frame that a running step has added to its run. */
        AddedFrame: {
            /** @description A hash that identifies the frame in all attempts and retries of that step. */
            key?: string;
            /** @description Whether the step has succeeded without this frame, which only an earlier attempt added. */
            isDropped?: boolean;
            call?: components["schemas"]["CallRecord"];
            item?: components["schemas"]["ItemRecord"];
        };
        /** @description Names exactly one of `partitions`, `version` and `release`. The fields from `dimension_keys` to `replace` are only for `partitions`. */
        AdoptRequest: {
            /** @description Empty with `release`. */
            pipeline?: string;
            /** @description `FROM..TO`, both included, or one partition. Periods that have not ended are left out. */
            partitions?: string;
            /** @description Only the partitions with these keys of the second dimension. Defaults to all keys. */
            dimensionKeys?: string[];
            /** @description Where the data comes from, in at most 500 bytes. Required unless `undo` or `dry_run` is set. */
            reason?: string;
            /** @description Makes the adopted partitions of the range missing again, and what was built on them stale. */
            undo?: boolean;
            /** @description Only counts the partitions. */
            dryRun?: boolean;
            /** @description Also adopts the failed and stale partitions of the range. What was built on them stays stale. */
            replace?: boolean;
            /** @description A version that was rolled back. What it has built is then no longer stale. */
            version?: number;
            /** @description The same for all versions of a release that was rolled back. */
            release?: number;
        };
        /** @description Empty for a version or a release. */
        AdoptResponse: {
            /** @description The periods of the range that have ended, as `FROM..TO`. */
            partitions?: string;
            /** @description The partitions that this call has adopted or, with `undo`, made missing. */
            changedCount?: number;
            /** @description The partitions of the range that have a run, and stay as they are. */
            builtCount?: number;
            /** @description The partitions that are now stale, because their inputs include a new or an undone adoption. */
            staleCount?: number;
            /** @description For example, that a part of the range has not ended. */
            warnings?: string[];
        };
        /** @description Failed or cancelled tasks whose work a user accepts as done. */
        AdoptSteps: {
            /** @description Required. The paths of the steps. */
            steps?: string[];
            /** @description Their outputs as text, which is parsed as the types in `returns`. A step with `returns` gets the values that it declares, all of which are required. Any other step gets all values. */
            outputs?: {
                [key: string]: string;
            };
            /** @description Required. At most 1 KiB. */
            reason?: string;
        };
        /** @description A range of partitions that a user has adopted. A run of a partition takes precedence. */
        Adoption: {
            /** @description `FROM..TO`, both included. */
            partitions?: string;
            /** @description Empty if the pipeline has no second dimension. */
            dimensionKeys?: string[];
            author?: string;
            reason?: string;
            /** Format: date-time */
            createTime?: string;
        };
        /** @description One version of an alias. */
        Alias: {
            /** @description The alias, such as `churn@prod`. */
            name?: string;
            /** @description Empty if this version has deleted the alias. */
            runId?: string;
            /** @description The number of retries before the result. */
            generation?: number;
            /** @description The path of the step; empty for the result of the whole run. */
            step?: string;
            /** @description The selected value or file; may be empty. */
            output?: string;
            /** @description Who has set this version. */
            user?: string;
            /** @description That user's note. */
            comment?: string;
            /**
             * Format: date-time
             * @description When it was set.
             */
            setTime?: string;
            /** @description Present if the result is invalidated or stale. */
            problem?: components["schemas"]["ResultProblem"];
        };
        AllowedLabels: {
            labels?: components["schemas"]["Label"][];
        };
        AppendAuditRecordsRequest: {
            /** @description The records, in the format of a segment. */
            segment?: string;
        };
        AppendAuditRecordsResponse: Record<string, never>;
        /** @description A user's decision on an approval step. */
        ApprovalDecision: {
            /** @description False if the step was rejected. */
            approved?: boolean;
            /** @description The user who decided. */
            user?: string;
            comment?: string;
            /** Format: date-time */
            decideTime?: string;
        };
        /** @description What an approver is asked. */
        ApprovalPrompt: {
            /** @description The step's `message`, with its placeholders replaced; may be empty. */
            message?: string;
            /** @description The files that the step's `show` matches. At most 20. */
            artifacts?: components["schemas"]["ShownArtifact"][];
            /** @description The entries of `show` that match nothing. */
            missing?: string[];
            /** @description `show` may match more files than `artifacts` has. */
            truncated?: boolean;
            /** @description The lowest role that may decide on a cluster, such as `operator`; empty for every submitter. */
            role?: string;
            /** @description Whoever has submitted, started or retried the run cannot approve on a cluster. */
            secondPerson?: boolean;
        };
        ApproveStepRequest: {
            runId?: string;
            /** @description The path of the step. May be empty if only one step is waiting for approval. */
            path?: string;
            /** @description Rejects the step, which makes it fail. */
            reject?: boolean;
            /** @description Recorded with the step, after the caller's name. */
            comment?: string;
        };
        ApproveStepResponse: {
            /** @description The path of the step. */
            path?: string;
        };
        /** @description A file, directory or link that a run has stored or received. */
        Artifact: {
            /** @description The path, for display. Control characters and bytes that are not UTF-8 appear as `\xNN`. */
            path?: string;
            /** @description The hash of the content, in hexadecimal. A directory has one only if it was stored as a whole. For an object in a bucket, this is a hash of its URL and version. */
            sha256?: string;
            /** @description The size in bytes. For a directory, the total size of its files. */
            size?: number;
            kind?: components["schemas"]["ArtifactKind"];
            /** @description The exact path, if it differs from `path`. */
            rawPath?: string;
            /** @description The number of files in a directory, at any depth. */
            fileCount?: number;
            executable?: boolean;
            /** @description The target of a link. */
            linkTarget?: string;
            /** @description The URL of a file that is in a user's bucket, and was not copied to the catalog. */
            url?: string;
            /** @description Only the hash of the file was recorded. */
            hashOnly?: boolean;
            /** @description Set if the content is a part of another blob, instead of the blob `sha256`. */
            pack?: components["schemas"]["PackLocation"];
        };
        /**
         * @description What an Artifact is.
         * @enum {string}
         */
        ArtifactKind: "ARTIFACT_KIND_UNSPECIFIED" | "ARTIFACT_KIND_FILE" | "ARTIFACT_KIND_DIRECTORY" | "ARTIFACT_KIND_LINK" | "ARTIFACT_KIND_OBJECT";
        /** @description The file or the directory that one pattern of `catalog.put` has stored. */
        ArtifactRecord: {
            /** @description Relative to the directory of the step. Empty for that directory itself. */
            path?: string;
            /** @description The hash of the content, in hexadecimal. */
            sha256?: string;
            /** @description The size in bytes. For a directory, the total size of its files. */
            size?: number;
            executable?: boolean;
            /** @description Only hashes were recorded. */
            hashOnly?: boolean;
            /** @description Absent for a file. */
            directory?: components["schemas"]["DirectoryRecord"];
        };
        /** @description A path among the artifacts of a run or a step. These are the files that steps have put, and the files, directories and objects in parameters, below the names of those parameters. */
        ArtifactSelector: {
            runId?: string;
            /** @description The path of a step, composite or frame; empty for the whole run. The artifacts of a step that waits for approval are the files that it shows. */
            step?: string;
            /** @description A relative path; empty for everything. */
            path?: string;
            /** @description Replaces `path`, for names that are not UTF-8. */
            rawPath?: string;
        };
        /** @description Summary of an ended attempt. */
        AttemptEnd: {
            /** @description The attempt number, starting at 1. */
            number?: number;
            status?: components["schemas"]["AttemptStatus"];
            /** @description Set if the attempt failed. */
            exitReason?: components["schemas"]["ExitReason"];
            /** @example 1.5s */
            duration?: string;
            /** @description The line at the end of the attempt's log that best describes its error. */
            lastLine?: string;
            /** @description Whether the attempt was a cache hit. */
            isCached?: boolean;
        };
        /** @description The metrics of one attempt. */
        AttemptMetrics: {
            /** @description The path of the step. */
            step?: string;
            /** @description 0 for a result that was taken from another run. */
            attempt?: number;
            status?: components["schemas"]["AttemptStatus"];
            /** @description The values in the step's `with` and the items of the maps around it, each as JSON. Files appear as their names, and Python objects and large values as descriptions. */
            argumentsJson?: {
                [key: string]: string;
            };
            /** @description Sorted by name. */
            metrics?: components["schemas"]["Metric"][];
            /** @description If true, this has only the first points, and the next element continues the same attempt. That never happens with `max_points`. */
            hasMore?: boolean;
            /** @description Why the attempt's log could not be read, so that values may be missing. */
            error?: string;
        };
        /** @description One execution of a task. */
        AttemptRecord: {
            /** @description The attempt number, starting at 1. */
            number?: number;
            status?: components["schemas"]["AttemptStatus"];
            /** @description Set if the attempt failed. */
            exitReason?: components["schemas"]["ExitReason"];
            /** Format: date-time */
            startTime?: string;
            /** @example 1.5s */
            duration?: string;
            /** @description The name of the worker that ran the attempt. */
            worker?: string;
            /** @description Where the attempt's log is stored. Read it with ReadLogs. */
            log?: components["schemas"]["LogRange"];
            /** @description The last lines of the log of a failed attempt. */
            lastLines?: string;
            /** @description Parameters that differ from those at the start of the run. */
            parameters?: components["schemas"]["NamedValue"][];
            /** @description The index of the Raft log entry that assigned the attempt to its worker. */
            grantIndex?: number;
            /** @description The index of the Raft log entry that recorded the outcome. */
            recordIndex?: number;
            /** @description Absent until the attempt has ended, and if nothing was measured, as for a cache hit. */
            usage?: components["schemas"]["ResourceUsage"];
            /** @description The artifacts of earlier steps that its `catalog.get` may have matched. */
            artifacts?: components["schemas"]["ArtifactRecord"][];
            /** @description The processes of a step with `nodes`, in order. ReadLogs names their logs STEP[RANK]. */
            ranks?: components["schemas"]["RankRecord"][];
        };
        /**
         * @description Status of an attempt.
         * @enum {string}
         */
        AttemptStatus: "ATTEMPT_STATUS_UNSPECIFIED" | "ATTEMPT_STATUS_RUNNING" | "ATTEMPT_STATUS_SUCCEEDED" | "ATTEMPT_STATUS_FAILED" | "ATTEMPT_STATUS_CANCELLED" | "ATTEMPT_STATUS_LOST" | "ATTEMPT_STATUS_UNKNOWN";
        /** @description Something that does not resolve itself. */
        AttentionItem: {
            kind?: components["schemas"]["AttentionKind"];
            pipeline?: string;
            /** @description Absent if the item is about a pipeline. */
            run?: components["schemas"]["RunSummary"];
            /** @description The path of the step that waits or has failed; may be empty. */
            step?: string;
            /** @description The question of an approval, the error line of a failure, or another one-line description. */
            message?: string;
            /**
             * Format: date-time
             * @description Since when it has needed attention; absent if unknown.
             */
            time?: string;
            /** @description For a failure: how many earlier runs of the pipeline have failed in the same way. They have no items. */
            equalFailureCount?: number;
        };
        /** @enum {string} */
        AttentionKind: "ATTENTION_KIND_UNSPECIFIED" | "ATTENTION_KIND_APPROVAL" | "ATTENTION_KIND_FAILURE" | "ATTENTION_KIND_LATE" | "ATTENTION_KIND_INTERRUPTED" | "ATTENTION_KIND_BLOCKED" | "ATTENTION_KIND_NO_WORKER" | "ATTENTION_KIND_NOT_CURRENT";
        /**
         * @description How a call ended.
         * @enum {string}
         */
        AuditOutcome: "AUDIT_OUTCOME_UNSPECIFIED" | "AUDIT_OUTCOME_SUCCEEDED" | "AUDIT_OUTCOME_DENIED" | "AUDIT_OUTCOME_FAILED";
        /** @description One call, or the number of refusals that were not recorded one by one. Such a record has only the fields that all of its calls have in common. */
        AuditRecord: {
            /** @description Unique in the log. */
            id?: string;
            /**
             * Format: date-time
             * @description When the (first) call arrived.
             */
            time?: string;
            /** @description The authenticated name; empty without one. */
            caller?: string;
            /** @description The IP address of the connection. */
            address?: string;
            /** @description Empty for calls that concern the whole cluster. */
            namespace?: string;
            /** @description Such as `CancelRun`. */
            method?: string;
            /** @description What the call was about, such as its `run_id`. Never parameters, comments or credentials. */
            details?: {
                [key: string]: string;
            };
            outcome?: components["schemas"]["AuditOutcome"];
            /** @description Why the call did not succeed. */
            reason?: string;
            /** @description The number of calls. */
            count?: number;
        };
        /** @description The code that a browser has returned with, and the values that its sign-in started with. */
        AuthorizationCode: {
            code?: string;
            codeVerifier?: string;
            redirectUri?: string;
            nonce?: string;
        };
        /** @description Runs of partitions in one or more pipelines, which the coordinator starts a few at a time. */
        Backfill: {
            /** @description Unique in the cluster. */
            id?: number;
            /** @description The pipeline that the request has named; empty if it has named none. */
            pipeline?: string;
            /** @description The key of the first partition; empty if the request has named no range. */
            first?: string;
            /** @description The key of the last partition. */
            last?: string;
            state?: components["schemas"]["BackfillState"];
            filter?: components["schemas"]["BackfillFilter"];
            /** @description The steps that it retries; empty for whole runs. */
            steps?: string[];
            /** @description The most runs at once. */
            maxRuns?: number;
            /** @description The number of partitions in its plan. */
            total?: number;
            /** @description The number of its runs that have not ended. */
            running?: number;
            succeeded?: number;
            /** @description Partitions whose runs have failed, were cancelled or could not start. */
            failed?: number;
            /** @description Partitions that no longer needed a run when their turn came, or no longer exist. */
            skipped?: number;
            /** @description The user who created it. */
            author?: string;
            /** Format: date-time */
            createTime?: string;
            /** @description Partitions that were not built because one of their inputs has failed or is missing. */
            blocked?: number;
            /** @description The pipelines in which it builds partitions, upstream first. */
            pipelines?: string[];
            /** @description The keys of the second dimension that the request has named. */
            dimensionKeys?: string[];
            /** @description Whether it includes what depends on the selected partitions. */
            downstream?: boolean;
            /** @description For each pipeline in which runs have failed, the range from the first failure to the last. */
            failures?: components["schemas"]["BackfillFailures"][];
            /** @description Names the first blocked partition and the input that it lacked. */
            blockedReason?: string;
            /** @description The version whose partitions the request has selected. */
            version?: number;
            /** @description Whether it includes the inputs that had no result. */
            rebuildInputs?: boolean;
            /** @description Why it has paused itself, after several of its runs in a row have failed. Empty in any other state. */
            pauseReason?: string;
        };
        /** @description Where the failed runs of a backfill are in one pipeline. */
        BackfillFailures: {
            pipeline?: string;
            /** @description `FROM..TO`, both included. */
            partitions?: string;
        };
        /**
         * @description Which partitions of its range a backfill runs.
         * @enum {string}
         */
        BackfillFilter: "BACKFILL_FILTER_UNSPECIFIED" | "BACKFILL_FILTER_MISSING" | "BACKFILL_FILTER_FAILED" | "BACKFILL_FILTER_STALE";
        /** @enum {string} */
        BackfillState: "BACKFILL_STATE_UNSPECIFIED" | "BACKFILL_STATE_RUNNING" | "BACKFILL_STATE_PAUSED" | "BACKFILL_STATE_CANCELLED" | "BACKFILL_STATE_FINISHED";
        /** @description A part of a blob. The chunks of one blob are consecutive. */
        BlobChunk: {
            /** @description The SHA-256 of the whole blob. */
            digest?: string;
            data?: string;
            /** @description True for the last chunk of the blob. */
            isLast?: boolean;
        };
        /** @description A range of at most 8 MiB. */
        BlobRange: {
            /** @description The offset of the first byte. */
            start?: number;
            /** @description The offset after the last byte. */
            end?: number;
        };
        /** @description What a run reads from one pipeline. */
        BuildInput: {
            /** @description The name of the pipeline. */
            pipeline?: string;
            /** @description The number of the first period; absent if the pipeline has no partitions. */
            first?: number;
            /** @description The number of the last period. */
            last?: number;
            /** @description Empty if the pipeline has no keys, or with `has_all_keys`. */
            key?: string;
            /** @description Whether it reads every key that the pipeline has in these periods. */
            hasAllKeys?: boolean;
        };
        /** @description Internal: what the coordinator saw when it decided to build a partition. */
        BuildPlan: {
            /** @description The number of the latest change to the pipelines of the namespace. */
            seenStamp?: number;
            /** @description Moved to `RunBuild` when the run leaves the queue. */
            inputs?: components["schemas"]["BuildInput"][];
            /** @description Moved likewise. */
            periodInputs?: components["schemas"]["PeriodInputs"][];
        };
        /** @description A step has reused an earlier result. */
        CacheHit: {
            /** @description The step that produced the result, such as `etl-7/load`. */
            sourceStep?: string;
            /** @description Some of the files that the step would update, and that are as it left them. */
            upToDateFiles?: string[];
        };
        /** @description Whether a step's result came from the cache. */
        CacheLookup: {
            isHit?: boolean;
            /** @description For a hit: the run that computed the result. */
            runId?: string;
            /** @description For a hit: the path of the step that computed the result. */
            step?: string;
            /** @description For a miss: why no earlier result applied, and why this one was not stored, one line each. */
            reasons?: string[];
            /** @description For a step that was up to date: some of the files that it would have updated, such as a log. */
            upToDateFiles?: string[];
        };
        /** @description A step with `cache` has run. */
        CacheMiss: {
            /** @description The earlier result to which the reasons refer, such as `etl-7/load`. */
            since?: string;
            /** @description Why the step ran. */
            reasons?: string[];
            /** @description Why the new result cannot be reused either. */
            notStored?: string;
            /** @description Whether the trace has observations from which the run may suggest other options for `cache`. */
            hasClues?: boolean;
        };
        /** @description Where a cached result came from, or why the step ran. */
        CacheStatus: {
            hit?: components["schemas"]["CacheHit"];
            miss?: components["schemas"]["CacheMiss"];
        };
        /** @description A call that a dynamic function has made. */
        CallRecord: {
            /** @description The hash of the section that it runs. */
            definition?: string;
            arguments?: components["schemas"]["NamedValue"][];
            /** @description The keys of the calls whose results are among its arguments. */
            producers?: string[];
            /** @description Whether `key=` stands for its arguments. */
            hasExplicitKey?: boolean;
            /** @description Its place in the order in which the calls of the function have ended. */
            endOrder?: number;
            /** @description Whether a later call has tried the same effect again, so that this one keeps its failure. */
            isRepeated?: boolean;
            /** @description Whether the function has got other code or inputs since it last made this call. */
            precedesEdit?: boolean;
            /** @description The function made it after it had seen the ends of the calls with a lower `end_order` than this. */
            endsSeen?: number;
            /** @description Whether the function made it while an exception was on its way out, so that it may undo earlier calls. */
            isUnwinding?: boolean;
            /** @description How often the function had started afresh. It is a part of the call's idempotency keys. */
            freshStarts?: number;
            /** @description Whether a retried function has made it before calls that it had not repeated yet. */
            isInserted?: boolean;
        };
        CancelRunRequest: {
            /** @description An idempotency key: 16 random bytes, unchanged if the request is repeated. */
            requestId?: string;
            runId?: string;
            /** @description Recorded with the run, after the caller's name. */
            reason?: string;
            /** @description Skips the finalizers, because another generation of the run follows and will run them. */
            skipFinalizers?: boolean;
        };
        CancelRunResponse: Record<string, never>;
        /** @description An input that differs between two runs, or another reason why their results can differ. */
        Cause: {
            kind?: components["schemas"]["CauseKind"];
            relevance?: components["schemas"]["Relevance"];
            /** @description What it is, such as the name of a parameter or a package, a path, or a key of a definition. */
            name?: string;
            /** @description The path of the step that has this input; empty if it belongs to the whole run. */
            step?: string;
            /** @description The description and the two values. Variables, secrets and credential files have no values. */
            difference?: components["schemas"]["Difference"];
            /** @description The hunks of a unified diff, for a small text file of which both versions are stored. If several steps have the cause, only the first has the diff. */
            textDiff?: string;
            /** @description The path of the differing step that has produced this input; empty if there is none. */
            producedBy?: string;
        };
        /**
         * @description What a Cause is.
         * @enum {string}
         */
        CauseKind: "CAUSE_KIND_UNSPECIFIED" | "CAUSE_KIND_DEFINITION" | "CAUSE_KIND_PARAMETER" | "CAUSE_KIND_PARAMETER_FILE" | "CAUSE_KIND_PROJECT_FILE" | "CAUSE_KIND_CREDENTIAL_FILE" | "CAUSE_KIND_ARTIFACT" | "CAUSE_KIND_EXTERNAL_FILE" | "CAUSE_KIND_PROGRAM" | "CAUSE_KIND_PACKAGE" | "CAUSE_KIND_PYTHON" | "CAUSE_KIND_SYSTEM" | "CAUSE_KIND_IMAGE" | "CAUSE_KIND_VARIABLE" | "CAUSE_KIND_SECRET" | "CAUSE_KIND_NETWORK" | "CAUSE_KIND_WORKER" | "CAUSE_KIND_COMMIT" | "CAUSE_KIND_NOT_COMPARABLE" | "CAUSE_KIND_NOT_DETERMINISTIC" | "CAUSE_KIND_EARLIER_STEP" | "CAUSE_KIND_UPSTREAM";
        /** @description Files of the project that a step has changed in its own copy, and that later steps do not get. */
        ChangedFiles: {
            /** @description The first of a range of paths, from the root of the project. Usually the range has one file. */
            first?: string;
            last?: string;
            /** @description The path of the step. */
            step?: string;
        };
        /** @description Changes were dropped because the client read too slowly. */
        ChangesMissed: {
            /** @description The number of dropped changes. */
            count?: number;
        };
        /** @description The files that a step has saved for its next attempt. */
        Checkpoint: {
            /** @description Required. The key by which a worker looks up the checkpoint. */
            key?: components["schemas"]["Digest"];
            /** @description Required. The tree of its files. */
            tree?: components["schemas"]["Digest"];
        };
        /** @description Internal: a partition that was built for a step of `type: run`. */
        ChildPartition: {
            /** @description The dot path of the step. */
            step?: string;
            /** @description The name of the child's pipeline. */
            pipeline?: string;
            /** @description The number of the period. */
            period?: number;
            /** @description Empty if the pipeline has no keys. */
            key?: string;
            /** @description The `revision_stamp` of the child, or else its `start_stamp`. */
            revisionStamp?: number;
            /** @description The step has lost that result. The record then only tells which data the run has had before. */
            isDiscarded?: boolean;
        };
        /** @description The Python process that has defined a pipeline. */
        ClientPython: {
            /** @description Such as `3.12.4`. */
            version?: string;
            /** @description The versions of the packages that it had imported, by normalized name. */
            packages?: {
                [key: string]: string;
            };
            /** @description True if the process is a tool with imports of its own, such as Jupyter or pytest. */
            includesTools?: boolean;
        };
        /** @description The version of the code that steps ran. */
        CodeIdentity: {
            /**
             * Format: date-time
             * @description It applies to the attempts with its snapshot that ended after this time.
             */
            since?: string;
            /** @description The commit; empty if there is none. */
            identifier?: string;
            /** @description The kind of identifier, such as `git`. */
            kind?: string;
            /** @description True if the commit has all the code that these attempts ran. */
            dependable?: boolean;
            /** @description The URL of the repository. */
            url?: string;
            /** @description The changed files, or why the identity is unknown. */
            message?: string;
            /** @description The snapshot that it describes; absent if the project was not recorded. */
            snapshot?: components["schemas"]["Digest"];
            /** @description True if it records a change of the working tree after the snapshot. */
            isChange?: boolean;
        };
        CollectGarbageRequest: {
            /**
             * @description Required. Blobs that were stored within this time are kept.
             * @example 1.5s
             */
            gracePeriod?: string;
            /** @description Counts the blobs without deleting them. */
            dryRun?: boolean;
        };
        CollectGarbageResponse: {
            /** @description The number of blobs that were deleted, or would be in a dry run. */
            blobCount?: number;
            /** @description The total size of those blobs. */
            sizeBytes?: number;
            /** @description Why unreferenced blobs were kept, one line each. */
            warnings?: string[];
        };
        /** @description A member of the cluster's Raft group. */
        Coordinator: {
            /** @description The coordinator's unique id in the cluster. */
            replicaId?: number;
            /** @description The address for clients and workers; empty if unknown. */
            address?: string;
            isLeader?: boolean;
            /** @description Whether the coordinator votes in elections. A new member becomes a voter once it has caught up. */
            isVoter?: boolean;
            /** @description Whether the responding coordinator can reach this one. */
            isReachable?: boolean;
            /** @description The address for other coordinators, as in `--members`. */
            peerAddress?: string;
            /** @description Why the coordinator cannot use the shared store; empty if it can. */
            storeError?: string;
        };
        /**
         * @description The cause of a fatal error of a coordinator.
         * @enum {string}
         */
        CoordinatorFailure: "COORDINATOR_FAILURE_UNSPECIFIED" | "COORDINATOR_FAILURE_DISK" | "COORDINATOR_FAILURE_DAMAGED_LOG" | "COORDINATOR_FAILURE_DIVERGED" | "COORDINATOR_FAILURE_UNREADABLE_LOG";
        CreateArtifactUrlRequest: {
            selector?: components["schemas"]["ArtifactSelector"];
            /** @description Lets a browser display images, SVG and HTML in a sandbox. By default it saves the file. */
            inline?: boolean;
        };
        CreateArtifactUrlResponse: {
            /** @description Relative to the server's root, without a leading slash. */
            url?: string;
            /** Format: date-time */
            expireTime?: string;
        };
        CreateBackfillRequest: {
            /** @description The name of the pipeline. With `BACKFILL_FILTER_STALE`, it may be empty for all pipelines. */
            pipeline?: string;
            /** @description `FROM..TO`, both included, or one partition. With `BACKFILL_FILTER_STALE`, it may be empty for all partitions. */
            partitions?: string;
            /** @description The most runs of this backfill at once. Defaults to 3. */
            maxRuns?: number;
            filter?: components["schemas"]["BackfillFilter"];
            /** @description Step paths. Retries these steps and their dependents in the latest run of each partition. A partition without a run gets a whole one. */
            steps?: string[];
            /** @description Only returns the partitions that would run. */
            dryRun?: boolean;
            /** @description Optional. 16 random bytes, the same in all retries of this call. */
            requestId?: string;
            /** @description Only the partitions with these keys of the second dimension. Defaults to all keys. */
            dimensionKeys?: string[];
            /** @description Also builds everything that depends on the selected partitions, in any pipeline. */
            downstream?: boolean;
            /** @description Builds what depends on the selected partitions, but not these themselves. Set it after you have started a run or a retry of them: the backfill waits for that run. */
            downstreamOnly?: boolean;
            /** @description Only the partitions whose latest run has this version. `partitions` may then be empty. */
            version?: number;
            /** @description Also builds the partitions whose results the plan refers to, but that are adopted or whose runs were removed. Without it, such a plan is refused. */
            rebuildInputs?: boolean;
        };
        CreateBackfillResponse: {
            /** @description Absent after a dry run, and if no partition matches. */
            backfill?: components["schemas"]["Backfill"];
            /** @description The plan: the partitions to build, each after those that it depends on. */
            partitions?: components["schemas"]["PartitionStatus"][];
            /** @description For example, that the pipeline is paused. */
            warnings?: string[];
            /** @description The partitions of the plan that cannot be built as things stand. `reason` names the input that each of them lacks. */
            blocked?: components["schemas"]["PartitionStatus"][];
            /** @description The results that the plan refers to, and that do not exist. Only a dry run returns any: the backfill itself is refused. */
            missingResults?: components["schemas"]["MissingResults"][];
            /** @description With `rebuild_inputs`: the partitions outside the plan that the rebuilt inputs make stale. */
            outdated?: components["schemas"]["PartitionStatus"][];
            /** @description How many stale partitions the plan leaves out, because they would be stale again. `warnings` says why. */
            leftOutCount?: number;
        };
        CreateNamespaceRequest: {
            /** @description Up to 32 lowercase letters, digits and `-`, starting with a letter. */
            name?: string;
            /** @description The settings that differ from the defaults: a weight of 1, and no quotas. */
            settings?: components["schemas"]["NamespaceChanges"];
        };
        CreateNamespaceResponse: Record<string, never>;
        CreateTokenRequest: {
            /** @description The role that the token grants. */
            role?: components["schemas"]["Role"];
            /**
             * @description How long the token is valid. Defaults to one hour, or 90 days for an API token.
             * @example 1.5s
             */
            ttl?: string;
            /** @description How many machines may join with the token. Defaults to 1. */
            maxUses?: number;
            /** @description The name of the member. Optional for workers. */
            name?: string;
            /** @description Creates an API token, for `authorization: Bearer TOKEN`, instead of a join token. */
            apiToken?: boolean;
            /** @description Where the role is granted. By default, viewers and submitters get it in `default`, and all others in the whole cluster. */
            namespaces?: string[];
            /** @description Grants the role in the whole cluster, including future namespaces. */
            allNamespaces?: boolean;
            /** @description The labels that workers may have. If absent, they may have any. */
            allowedLabels?: components["schemas"]["AllowedLabels"];
            /** @description If the member exists and has this role, adds a token to it instead of failing. */
            reuse?: boolean;
        };
        CreateTokenResponse: {
            /** @description The secret. It cannot be retrieved later. */
            token?: string;
            /** @description The coordinator's address for other machines; empty if it serves this machine only. */
            address?: string;
            /** Format: date-time */
            expireTime?: string;
            tokenId?: string;
            /** @description The name of the member. */
            name?: string;
        };
        /** @description What an attempt uses of its GPUs now, as of a few seconds ago at most. */
        CurrentGpuUsage: {
            /** @description How much of the time its devices are busy, including the neighbours of a share. */
            utilizationPercent?: number;
            memoryBytes?: number;
        };
        /** @description What processes use now, as of a few seconds ago at most. */
        CurrentUsage: {
            /** @description In thousandths of a CPU. */
            cpuMillis?: number;
            /** @description What counts against a `memory` request: without mapped files, and with shared pages once. */
            memoryBytes?: number;
        };
        DeliverRunsRequest: {
            /** @description Delivers this run to all its destinations, including those that have it. If empty, selects every delivery that is pending or was given up. */
            runId?: string;
            /** @description Forgets the deliveries instead of repeating them. */
            dismiss?: boolean;
        };
        DeliverRunsResponse: Record<string, never>;
        /** @description An ended run that one destination has yet to get. */
        Delivery: {
            runId?: string;
            /** @description The generation that is owed. */
            generation?: number;
            /** @description `run log store`, `catalog` or `tracker`. */
            destination?: string;
            /** @description Whether it gets no further attempt until DeliverRuns asks for one. */
            givenUp?: boolean;
            /** @description Why the last attempt failed; empty before the first one has ended. */
            error?: string;
        };
        DeployPipelineRequest: {
            /** @description Defaults to the `name` in the pipeline. */
            name?: string;
            /** @description Required. What each run starts from. Parameters may be missing; `run_id` is ignored. */
            submission?: components["schemas"]["SubmitRunRequest"];
            /** @description Parameters that an earlier deployment has set, and that get their defaults again. The others keep their values unless the submission sets them. */
            unsetParameters?: string[];
            /** @description Allows replacing a pipeline of the same name that comes from another git repository. */
            replace?: boolean;
            /** @description Only reports the changes. */
            dryRun?: boolean;
            /** @description Allows another period or time zone. The pipeline then forgets which partitions are built. */
            reset?: boolean;
        };
        DeployPipelineResponse: {
            /** @description The pipeline after the call. After a dry run, as it would be. */
            pipeline?: components["schemas"]["PipelineSummary"];
            /** @description False if the current version already equals the submission. */
            isChanged?: boolean;
            /** @description The differences from the version that was current, one line each. */
            changes?: string[];
            /** @description The parameters whose values were taken from the version that was current. */
            keptParameters?: components["schemas"]["NamedValue"][];
            /** @description For example, that an upstream pipeline is not deployed. */
            warnings?: string[];
        };
        DeployReleaseRequest: {
            /** @description From 1 to 1,000 pipelines, all of the same project. */
            pipelines?: components["schemas"]["ReleaseSubmission"][];
            /** @description The directory within the project that the release covers; empty for the whole project. The pipelines that earlier releases took from there, and that this one lacks, are withdrawn. */
            directory?: string;
            /** @description Parameters that get their defaults again, in every pipeline that has them. */
            unsetParameters?: string[];
            /** @description Allows replacing pipelines of the same names that come from another git repository. */
            replace?: boolean;
            /** @description Allows another period or time zone. A pipeline that gets one forgets which partitions are built. */
            reset?: boolean;
            /** @description Only checks the release, and reports the changes. */
            dryRun?: boolean;
            /** @description Optional. 16 random bytes, the same in all retries of this call. */
            requestId?: string;
        };
        DeployReleaseResponse: {
            /** @description The number of the new release. Absent if nothing has changed. */
            number?: number;
            /** @description Its pipelines and those that it withdraws, by name. */
            pipelines?: components["schemas"]["ReleasedPipeline"][];
            /** @description For example, that a pool is not defined. */
            warnings?: string[];
        };
        /** @description A dependency between two nodes. */
        DiagramEdge: {
            /** @description The `id` of the upstream node. */
            source?: string;
            /** @description The `id` of the downstream node. */
            target?: string;
            kind?: components["schemas"]["EdgeKind"];
            /** @description The x and y of its ends, and of the sides of each column that it crosses. */
            points?: number[];
        };
        /** @description A step, or a branch of a composite. A step in a map stands for that step in all items. A node without contents is 56 high, and wide enough for an icon and its name at 8 per character, above a second line with its note and its duration. A group has a header that is 40 high. */
        DiagramNode: {
            /** @description The path, with `[*]` for the items of maps and the iterations of loops. */
            id?: string;
            /** @description The path of the step or frame to show for it: itself, its first failed instance, or else the outermost map around it. */
            path?: string;
            name?: string;
            /** @description The mode of a composite, such as `each region of regions`, and its condition. */
            note?: string;
            /** @description The step's `description`. */
            description?: string;
            kind?: components["schemas"]["StepKind"];
            /** @description Whether its contents are drawn inside it. */
            isGroup?: boolean;
            /** @description Whether it has contents that are left out. */
            isFolded?: boolean;
            x?: number;
            y?: number;
            width?: number;
            height?: number;
            /** @description The most significant status of its instances; unspecified if it has none. */
            status?: components["schemas"]["NodeStatus"];
            /** @description Its instances by status, or the frames of a composite. */
            counts?: components["schemas"]["NodeCounts"];
            /** @description The number of its instances that were cache hits, or of the cache hits inside a composite. */
            cachedCount?: number;
            /**
             * Format: date-time
             * @description The earliest start of its instances.
             */
            startTime?: string;
            /**
             * Format: date-time
             * @description The latest end of its instances; absent while one is running.
             */
            endTime?: string;
        };
        DiffPipelineVersionsRequest: {
            name?: string;
            leftVersion?: number;
            /** @description Defaults to the current version. */
            rightVersion?: number;
        };
        DiffPipelineVersionsResponse: {
            /** @description The differences, one line each, as `dagmar deploy` prints them. */
            changes?: string[];
            /** @description The project files that differ, with the diffs of small text files. At most 100. */
            files?: components["schemas"]["Cause"][];
        };
        DiffRunsRequest: {
            leftRunId?: string;
            rightRunId?: string;
            /** @description The maximum length of `steps`: 100 by default, at most 1,000. */
            maxSteps?: number;
        };
        DiffRunsResponse: {
            /** @description The inputs that differ, each once: the causes of `steps` in their order, without those that an earlier step has produced, and then the unrelated ones. At most 1,000. */
            causes?: components["schemas"]["Cause"][];
            /** @description The steps whose results differ, in causal order. The results are the same if this and `uncompared_logs` are empty, and `uncompared_step_count` is 0. */
            steps?: components["schemas"]["StepDifference"][];
            /** @description The number of differing steps omitted from `steps`. Those that differ only in undeclared files are not counted. */
            omittedStepCount?: number;
            /** @description The number of causes omitted from `causes`. */
            omittedCauseCount?: number;
            /** @description The steps of which a run has no complete trace, so that their causes are only candidates, or their undeclared files were not compared. */
            untracedSteps?: string[];
            /** @description The number of steps that show no difference, but may have left files that were not compared, for example because they have no trace or are beyond the limit of 50,000 traced steps. */
            uncomparedStepCount?: number;
            /** @description The steps whose output or metrics may differ although their logs do not show it. At most 1,000. */
            uncomparedLogs?: components["schemas"]["UncomparedLog"][];
            /** @description The steps with equal results that printed something else to standard error. At most 1,000. */
            stepsWithOtherStderr?: string[];
            /** @description The patterns of `cache.ignore` in both runs. The files that match were not compared. */
            ignoredPaths?: string[];
        };
        /** @description A value that differs between two runs. Values are truncated to 1,000 characters. */
        Difference: {
            /** @description A human-readable description, such as `parameter region` or `file clean.py`. */
            subject?: string;
            /** @description The value in the left run; absent if that run has none. */
            left?: string;
            /** @description The value in the right run; absent if that run has none. */
            right?: string;
        };
        /** @description A content hash. */
        Digest: {
            /** @description 32 bytes. */
            sha256?: string;
        };
        /** @description The files of an artifact that is a directory. ListArtifacts lists them. */
        DirectoryRecord: {
            fileCount?: number;
            /** @description The hash of the blob that lists the files, in hexadecimal. */
            listing?: string;
            /** @description The hash of their paths, in hexadecimal. */
            paths?: string;
        };
        DiscardCorruptBlobRequest: {
            /** @description The SHA-256 of the blob. */
            digest?: string;
        };
        DiscardCorruptBlobResponse: {
            /** @description False if the blob is intact, or could not be deleted. */
            isDiscarded?: boolean;
        };
        DrainWorkerRequest: {
            /** @description The worker, from ListWorkers. */
            workerId?: string;
            /** @description Cancels an earlier drain. */
            undrain?: boolean;
        };
        DrainWorkerResponse: Record<string, never>;
        /**
         * @description Stored as one byte in Section.edge_kinds.
         * @enum {string}
         */
        EdgeKind: "EDGE_KIND_UNSPECIFIED" | "EDGE_KIND_NEXT" | "EDGE_KIND_ON_FAILURE" | "EDGE_KIND_NEEDS" | "EDGE_KIND_STATE";
        /**
         * @description How a worker enforces the limits on the memory and the processes of steps.
         * @enum {string}
         */
        Enforcement: "ENFORCEMENT_UNSPECIFIED" | "ENFORCEMENT_WATCHDOG" | "ENFORCEMENT_CGROUP_V1" | "ENFORCEMENT_CGROUP_V2";
        /** @description A structured error. */
        Error: {
            /** @description Stable error code: 702 is `E0702`. */
            code?: number;
            /** @description The name of the code, such as `NOT_FOUND`. */
            reason?: string;
            /** @description What went wrong, in one sentence. Human-readable, not for parsing. */
            message?: string;
            /** @description Where it happened: `file:line:column`, a run or a step. */
            location?: string;
            /** @description Causes, one line each. */
            details?: string[];
            /** @description Commands to try next, one line each. */
            help?: string[];
        };
        EstimateEndTimeRequest: {
            runId?: string;
        };
        EstimateEndTimeResponse: {
            /**
             * Format: date-time
             * @description The start of the range in which the run is likely to end, based on earlier runs that took at least as long. Absent if the run has ended, if too few earlier runs succeeded, or if it has already taken longer than all of them.
             */
            earliestTime?: string;
            /**
             * Format: date-time
             * @description The end of that range.
             */
            latestTime?: string;
            /** @description The number of earlier runs that the estimate is based on; 0 if there is no estimate. */
            runCount?: number;
            /**
             * @description The duration of the longest earlier run, if this run has already exceeded it.
             * @example 1.5s
             */
            longestDuration?: string;
        };
        /** @description The executor settings from the configuration file. */
        ExecutorConfig: {
            /** @description The configured type, such as `local`. */
            kind?: string;
            /** @description The `enable_parallel` setting, if the configuration has one. */
            enableParallel?: boolean;
            /** @description The default image of steps that run in local containers. */
            dockerImage?: string;
            /** @description The steps that a `mocked` executor runs. */
            patchedSteps?: string[];
            /** @description The image of Argo pods. */
            podImage?: string;
            /** @description The ECS task definition of Step Functions. */
            taskDefinition?: string;
            /** @description The configuration of an `exec:NAME` plugin, as JSON. */
            pluginConfigJson?: string;
        };
        /** @description Why an attempt failed. */
        ExitReason: {
            /** @description The exit code of the process. */
            code?: number;
            /** @description The signal that killed the process. */
            signal?: number;
            /** @description The attempt timed out. */
            timeLimit?: boolean;
            /** @description The errno, if the process could not be started. */
            notStarted?: number;
            /** @description The output file could not be parsed. */
            invalidOutput?: boolean;
            /** @description The process ran out of memory. */
            outOfMemory?: boolean;
            /** @description The attempt started more processes and threads than its worker allows. */
            processLimit?: boolean;
            /** @description The attempt's files filled the disk of its worker. */
            outOfDisk?: boolean;
            /** @description The attempt needed more memory than its share of a GPU has. */
            outOfGpuMemory?: boolean;
        };
        ExplainRunRequest: {
            runId?: string;
            /** @description The path of a step. If empty, explains the run and everything that delays it. */
            path?: string;
        };
        ExplainRunResponse: {
            explanations?: components["schemas"]["Explanation"][];
        };
        /** @description Why a run or a step is in its current state. */
        Explanation: {
            /** @description The path of the step; empty if the explanation is about the whole run. */
            path?: string;
            /** @description A one-line explanation. Human-readable, not for parsing. */
            message?: string;
            /** @description Supporting lines, such as why each worker cannot run the step. */
            details?: string[];
            /** @description The step is waiting for approval. */
            awaitingApproval?: boolean;
            /** @description Present with `awaiting_approval`. */
            approval?: components["schemas"]["ApprovalPrompt"];
        };
        /** @description A step that read a path with other content. */
        FileVersion: {
            runId?: string;
            /** @description The path of the step. */
            step?: string;
            /** @description The hash of the content that it read, in hexadecimal. */
            sha256?: string;
        };
        FindMissingBlobsRequest: {
            /** @description The SHA-256 of each blob to check. A request can have 100,000. */
            digests?: string[];
            /** @description If set, the blobs are pinned first, so that those that exist stay. */
            owner?: components["schemas"]["PinOwner"];
        };
        FindMissingBlobsResponse: {
            /** @description The SHA-256 of each blob that must be uploaded. */
            digests?: string[];
        };
        FindMissingChunksRequest: {
            /** @description The SHA-256 of each blob to check. A request can have 1,024. */
            digests?: string[];
            /** @description Empty, or the length of each blob. An object of another length then counts as missing. */
            sizes?: number[];
        };
        FindMissingChunksResponse: {
            /** @description The SHA-256 of each blob that must be uploaded. */
            digests?: string[];
        };
        /** @description The steps that `--force` and `--force-step` select. Their new results are cached as usual. */
        ForcedSteps: {
            /** @description Selects every step. */
            all?: boolean;
            /** @description Selects the tasks with these names, in any section and for all items. At most 100. */
            names?: string[];
        };
        /** @description An instance of a section, such as one item of a map. */
        FrameRecord: {
            /** @description The path, such as `each[3]`. */
            path?: string;
            /** @description The label of the item. */
            label?: string;
            status?: components["schemas"]["NodeStatus"];
            /** @description Present for a call of a dynamic function, and for an item of a stream. */
            added?: components["schemas"]["AddedFrame"];
        };
        /** @description What a directory contains before the first step runs in it. */
        FreshDirectory: {
            /** @description A tree. Files of which it has only the hash are copied from the working tree. */
            files?: components["schemas"]["Digest"];
            /** @description The targets of symbolic links that leave the project, by path. */
            links?: {
                [key: string]: string;
            };
            /** @description The directory has the path of the working tree below a root of its own. This tree has stored inputs from outside the project, relative to that root. */
            outsideFiles?: components["schemas"]["Digest"];
            /** @description Paths below that root that are links to the same paths below `/`. */
            outsideLinks?: string[];
            /** @description The absolute paths of local files and directories that are copied and never stored, such as credentials. Each key is the path of the copy: relative to the project, or absolute. */
            localFiles?: {
                [key: string]: string;
            };
            /** @description The commit to which a copied git repository is reset, if it has that commit. */
            commit?: string;
            /** @description The Python environments to build, by paths such as `.venv`. Each is JSON, like an entry of `project_environments` in the run log. `null` asks for a copy of the one in the working tree. */
            pythonEnvironments?: {
                [key: string]: string;
            };
            /** @description What could not be installed in them, such as `mylib 1.0 in .venv`. */
            missingPackages?: string[];
        };
        GetArtifactRequest: {
            selector?: components["schemas"]["ArtifactSelector"];
        };
        GetArtifactResponse: {
            artifact?: components["schemas"]["Artifact"];
        };
        GetBackupRequest: Record<string, never>;
        GetBackupResponse: {
            /** @description The next chunk of the backup file. */
            data?: string;
        };
        GetBlobsRequest: {
            /** @description The SHA-256 of each blob to download. */
            digests?: string[];
        };
        GetCacheEntryRequest: {
            /** @description The key that was passed to PutCacheEntries. */
            key?: string;
        };
        GetCacheEntryResponse: {
            /** @description The entry in its stored form. An unknown key has an entry without traces. */
            entry?: string;
        };
        GetCacheSaltRequest: Record<string, never>;
        GetCacheSaltResponse: {
            /** @description 32 bytes. */
            salt?: string;
        };
        GetCallerRequest: Record<string, never>;
        GetCallerResponse: {
            /** @description The caller's role, such as `viewer`. Empty for the local user, who has all permissions. */
            role?: string;
            /** @description The name that is recorded as the submitter of the caller's runs. */
            name?: string;
        };
        GetCheckpointRequest: {
            /** @description The SHA-256 of the step's dot path. */
            key?: string;
            /** @description The step's run. */
            runId?: string;
        };
        GetCheckpointResponse: {
            /** @description The SHA-256 of the blob that lists the checkpoint's files. Empty if there is no checkpoint. */
            digest?: string;
        };
        GetDiagramRequest: {
            runId?: string;
            /** @description The composites and branches whose contents are left out, by `DiagramNode.id`. At most 5,000 steps may remain. */
            folded?: string[];
        };
        /** @description A graph that is laid out from left to right. Positions and sizes are in pixels. */
        GetDiagramResponse: {
            width?: number;
            height?: number;
            /** @description Groups precede their contents. */
            nodes?: components["schemas"]["DiagramNode"][];
            edges?: components["schemas"]["DiagramEdge"][];
        };
        GetHealthRequest: {
            /** @description Whether to leave out the coordinators other than the one that responds. */
            localOnly?: boolean;
        };
        GetHealthResponse: {
            /** @description The results of all coordinators that could be reached. The others fail the check `peers`. */
            checks?: components["schemas"]["HealthCheck"][];
        };
        GetLineageRequest: {
            /** @description The SHA-256 of a file or directory, or a prefix of at least 6 hexadecimal digits. It may be empty if `forward` and `path` are set. */
            sha256Prefix?: string;
            /** @description Finds the steps that used the content, instead of those that it came from. */
            forward?: boolean;
            /** @description With `forward`: the path of the file, relative in the project and absolute outside, to find the runs that read other versions of it. */
            path?: string;
            /** @description Without `forward`: the run whose copy of the content is traced. By default it is the newest run that produced it. */
            runId?: string;
        };
        /** @description The lineage of a file or directory. */
        GetLineageResponse: {
            /** @description At most 1,000, starting at the content. Backward, a step is listed before those that produced its inputs. Forward, it is listed after them. */
            steps?: components["schemas"]["LineageStep"][];
            /** @description The search reached a limit, so steps may be missing. */
            truncated?: boolean;
            /** @description The file or directory, where it was first found. Absent if no run has it. */
            artifact?: components["schemas"]["Artifact"];
            /** @description Backward: the steps of other runs that produced the same content, as `RUN/STEP`. At most 1,000. */
            otherProducers?: string[];
            /** @description Forward: for each run and each other version of `path`, the first step that read it. */
            otherVersions?: components["schemas"]["FileVersion"][];
            /** @description Forward: the runs that had the file in their project, and steps that are not traced. The newest 1,000. */
            untracedRuns?: string[];
            /** @description Backward: what the runs of `steps` were built from, directly or not. Forward: what was built from them. This includes runs that have been removed. At most 1,000, nearest first. */
            runLinks?: components["schemas"]["RunLink"][];
        };
        GetLoginOptionsRequest: Record<string, never>;
        GetLoginOptionsResponse: {
            /** @description The name of the identity provider for people; empty if there is none. */
            provider?: string;
        };
        GetMaintenanceRequest: Record<string, never>;
        GetMaintenanceResponse: {
            /** @description Whether the maintenance mode is on. */
            enabled?: boolean;
            /** @description The number of open runs. */
            openRunCount?: number;
            /** @description The oldest 1,000 of them. */
            openRuns?: components["schemas"]["OpenRun"][];
        };
        GetMetricsRequest: {
            runId?: string;
            /** @description The path of a step, or of a composite or frame to read all steps in it. Empty for the whole run. */
            path?: string;
            /** @description The attempt to read; 0 for the latest of each step. */
            attempt?: number;
            /** @description Returns all attempts instead of the latest. */
            allAttempts?: boolean;
            /** @description Also returns attempts that have no metrics. */
            includeEmpty?: boolean;
            /** @description Returns the points of each metric, not only its last value. */
            includeSeries?: boolean;
            /** @description Downsamples each series to at most this many points, but no fewer than 5. Both ends and the extremes are kept. 0 returns all points. */
            maxPoints?: number;
            /** @description Returns what each attempt, or each of its ranks, has used over time instead of its metrics: `cpus`, `memory_bytes`, and with GPUs `gpu_percent` and `gpu_memory_bytes`. The step of a point is the second since the start, and `last_json` has the peak of memory, or else the average. An attempt that took only a few seconds has no points. */
            usage?: boolean;
        };
        GetMetricsResponse: {
            /** @description In the first message: the initial parameters of the run, each as JSON. */
            parametersJson?: {
                [key: string]: string;
            };
            /** @description In the order of the run log. */
            attempts?: components["schemas"]["AttemptMetrics"][];
        };
        GetNextRemovalRequest: {
            workerId?: string;
            /** @description The last removal that this worker has applied. The coordinator remembers it, so 0 also returns the next one. */
            afterSequence?: number;
            /** @description How long ago the worker started without any data, if it knows. Older removals are skipped. */
            dataAgeMicros?: number;
        };
        GetPipelineRequest: {
            name?: string;
            /** @description The partitions to return, as `FROM..TO`. Defaults to the latest 31 periods, and the latest older partitions that need attention. */
            partitions?: string;
            /** @description Only the partitions with these keys of the second dimension. Defaults to all keys. */
            dimensionKeys?: string[];
            /** @description Also returns `spans`. */
            includeSpans?: boolean;
        };
        GetPipelineResponse: {
            pipeline?: components["schemas"]["PipelineSummary"];
            /** @description Newest first. */
            versions?: components["schemas"]["PipelineVersion"][];
            /** @description The values with which runs start. */
            parameters?: components["schemas"]["NamedValue"][];
            /** @description Oldest first. */
            partitions?: components["schemas"]["PartitionStatus"][];
            /** @description Newest first. */
            backfills?: components["schemas"]["Backfill"][];
            /** @description The runs that have started and not ended, oldest first. */
            activeRuns?: string[];
            /** @description The deployed pipelines that this one's success triggers. */
            downstream?: string[];
            /** @description Without partitions: the upstream pipelines whose success the next run waits for. */
            waitingFor?: string[];
            /** @description The parameters that the current version declares, and that a caller can set. Those with `is_bound`, the partition's and `scheduled_time`, are optional. */
            declaredParameters?: components["schemas"]["Parameter"][];
            /** @description The range of as many partitions before `partitions`, as `FROM..TO`; empty if there are none. By default, this is the range before the latest 31. */
            olderPartitions?: string;
            /** @description The same after `partitions`. */
            newerPartitions?: string;
            /** @description All partitions whose periods have ended, of all keys, in at most 200 spans, oldest first. All but the last have the same number of periods. */
            spans?: components["schemas"]["PartitionSpan"][];
            /** @description The ranges that users have adopted, oldest first. */
            adoptions?: components["schemas"]["Adoption"][];
        };
        GetProgressRequest: {
            runId?: string;
            /** @description The maximum number of steps to return. The server also has its own limit. */
            maxSteps?: number;
        };
        GetProgressResponse: {
            summary?: components["schemas"]["RunSummary"];
            steps?: components["schemas"]["StepProgress"][];
            /** @description The number of top-level steps omitted from `steps`. */
            omittedStepCount?: number;
            /** @description A few of the maps that are running inside other steps, named by their paths. */
            nestedMaps?: components["schemas"]["StepProgress"][];
        };
        GetQueueRequest: {
            /** @description Counts steps with different time limits separately. */
            groupByTimeLimit?: boolean;
            /** @description Returns only this many of the largest groups; 0 returns all. */
            pageSize?: number;
        };
        GetQueueResponse: {
            /** @description Sorted by number of steps, descending. */
            groups?: components["schemas"]["QueuedSteps"][];
            /** @description The number of groups, including those beyond `page_size`. */
            groupCount?: number;
            /** @description The number of steps in all of them. */
            stepCount?: number;
        };
        GetReproductionReportRequest: {
            /** @description The run that ReproduceRun has started. */
            runId?: string;
        };
        GetReproductionReportResponse: {
            runId?: string;
            originalRunId?: string;
            verdict?: components["schemas"]["ReproductionVerdict"];
            /** @description At most 1000 outputs of each result, in the order in which their steps ran. */
            outputs?: components["schemas"]["ReproducedOutput"][];
            /** @description The numbers of all outputs, by result. */
            sameCount?: number;
            differentCount?: number;
            varyingCount?: number;
            /** @description What could not be compared or restored; at most 1000. Those that prevent verification are first. */
            caveats?: components["schemas"]["ReproductionCaveat"][];
            /** @description The number of steps that ran. */
            executedCount?: number;
            /** @description The number of steps that kept their recorded results. */
            replayedCount?: number;
            /** @description With changes: the first project files that differ from those of the original. */
            changedFiles?: string[];
            /** @description Patterns for `ignored` that cover the stdout and the undeclared files that are not equal. Empty if a declared output differs, or if no equal result would be left. */
            suggestedIgnores?: string[];
        };
        GetResultStatusRequest: {
            runId?: string;
        };
        GetResultStatusResponse: {
            /** @description Present if the latest generation of the run is invalidated or stale. */
            problem?: components["schemas"]["ResultProblem"];
            /** @description The first 100 of the runs that have become stale because this run was invalidated. */
            staleRuns?: components["schemas"]["StaleRun"][];
            /** @description The number of all such runs. */
            staleRunCount?: number;
            /** @description The aliases that point to the run. */
            aliases?: components["schemas"]["Alias"][];
            /** @description The run that has written this run's partition since; empty if there is none. */
            replacingRunId?: string;
        };
        GetRunLogRequest: {
            runId?: string;
            /** @description The path of a step, composite or frame; empty for the whole run. */
            path?: string;
            /** @description Keeps only this attempt of the step at `path`; 0 keeps all. */
            attempt?: number;
            /** @description Leaves out the items, calls, branches and iterations that have not failed. */
            outline?: boolean;
        };
        GetRunLogResponse: {
            /** @description The next chunk of the document. Concatenate the chunks before parsing. */
            json?: string;
        };
        GetRunRequest: {
            runId?: string;
        };
        GetRunResponse: {
            /** @description Always the first part. */
            record?: components["schemas"]["RunRecord"];
            /** @description The next chunk of the graph's canonical bytes. */
            graph?: string;
            /** @description The next entries of the history. */
            entries?: components["schemas"]["RunLogEntries"];
        };
        GetRunSizesRequest: {
            /** @description At most 100. */
            runIds?: string[];
        };
        GetRunSizesResponse: {
            /** @description By run. A file that several runs share counts for each. Runs that have not ended, or do not exist, are left out. */
            sizeBytes?: {
                [key: string]: number;
            };
        };
        GetSessionRequest: Record<string, never>;
        GetSessionResponse: {
            /** @description The name that is recorded with the caller's actions. */
            name?: string;
            /** @description The caller's role in `namespace`, such as `viewer`. Empty without one, and for the local user. */
            role?: string;
            source?: components["schemas"]["RunSource"];
            /** @description For display: the name of the directory or file, or the address of the cluster; may be empty. */
            location?: string;
            /** @description True if the server is a coordinator, false if it is `dagmar ui`. */
            isCoordinator?: boolean;
            /** @description The methods of the web UI that the source has and the caller may use, such as `RunService/CancelRun`. */
            methods?: string[];
            /** @description The server's version of Dagmar. */
            version?: string;
            /** @description The namespace that the role and the methods apply to: the one that the call names, or else the first in which the caller has a role. */
            namespace?: string;
        };
        GetStatusRequest: Record<string, never>;
        GetStatusResponse: {
            /** @description The version of the coordinator binary. */
            version?: string;
            /** @description The cluster id, as it appears in member certificates. */
            clusterId?: string;
            /**
             * Format: date-time
             * @description When the coordinator started.
             */
            startTime?: string;
            /** @description The index of the last applied Raft log entry. */
            logIndex?: number;
            /** @description The number of runs that have not ended. */
            liveRunCount?: number;
            /** @description The number of connected workers. */
            readyWorkerCount?: number;
            /** @description The number of workers that are disconnected, but not yet considered lost. */
            disconnectedWorkerCount?: number;
            /** @description The number of steps currently leased to workers. */
            leaseCount?: number;
            /** @description Whether the maintenance mode is on. */
            isInMaintenance?: boolean;
        };
        GetStepRequest: {
            runId?: string;
            /** @description The path of a step or a frame. */
            path?: string;
        };
        GetStepResponse: {
            summary?: components["schemas"]["RunSummary"];
            /** @description Its status, times, attempts and outputs. */
            row?: components["schemas"]["TimelineRow"];
            kind?: components["schemas"]["StepKind"];
            /** @description The step's `description`. */
            description?: string;
            /** @description For a task: its script, command line, function or notebook. */
            command?: string;
            /** @description Its other keys that are set, such as `timeout`, as they are written in a pipeline file. Nested keys have a dot, as in `env.STAGE`. At most 200. */
            settings?: components["schemas"]["StepSetting"][];
            /** @description The project files with its code, if they were recorded: the module of its function, or the scripts that it ran. At most 5. */
            sources?: components["schemas"]["SourceFile"][];
            /** @description The commit with which its last attempt ran; without an attempt, that of the run. */
            code?: components["schemas"]["CodeIdentity"];
            /** @description The parameters, artifacts and files that its last attempt used. At most 1,000. In a run with at most 2,000 steps, values and artifacts name their `producers`. */
            inputs?: components["schemas"]["LineageItem"][];
            /** @description The number of inputs omitted from `inputs`. */
            omittedInputCount?: number;
            /** @description Without a trace, only parameters and artifacts are known. */
            traced?: boolean;
            /** @description Absent if none was recorded. */
            environment?: components["schemas"]["StepEnvironment"];
            /** @description Absent unless the step has `cache` and has ended. */
            cache?: components["schemas"]["CacheLookup"];
            /** @description The decision that ended an approval step. */
            approval?: components["schemas"]["ApprovalDecision"];
            /** @description For a step of `type: run`: the run that it has started. */
            childRunId?: string;
            /** @description For a failed task: the line of its output that best describes the error. */
            errorLine?: string;
        };
        GetStoreRequest: Record<string, never>;
        GetStoreResponse: {
            /** @description `s3://BUCKET/PREFIX` or `file:///DIRECTORY`. If empty, all blobs go through this service. */
            url?: string;
            /** @description The content of the store's `dagmar-store` object. If it differs or is missing on a host, the URL refers to a different store there. */
            storeId?: string;
        };
        GetTimelineRequest: {
            runId?: string;
            /** @description The path of a composite or frame, to return its contents, or of a single step, to return it with its parameters and outputs. Empty for the top-level steps. */
            path?: string;
            /** @description Returns only rows with one of these statuses; any status if empty. */
            statuses?: components["schemas"]["NodeStatus"][];
            /** @description The maximum number of rows to return: 200 by default, at most 1,000. */
            pageSize?: number;
            /** @description The number of rows to skip. */
            offset?: number;
            /** @description Returns failed rows first, then critical ones, then all others in their usual order. */
            failedFirst?: boolean;
            /** @description Returns the row of the composite or frame at `path` instead of its contents. */
            onlySelf?: boolean;
        };
        GetTimelineResponse: {
            summary?: components["schemas"]["RunSummary"];
            rows?: components["schemas"]["TimelineRow"][];
            /** @description The number of matching rows on all pages. */
            totalSize?: number;
        };
        GetTransferOptionsRequest: Record<string, never>;
        GetTransferOptionsResponse: {
            /** @description The cluster has a shared store, which keeps large files in chunks. The methods for URLs and chunks, ReadBlob and DiscardCorruptBlob need one. */
            hasSharedStore?: boolean;
            /** @description That store is a bucket, for which the coordinator may be able to sign URLs. */
            hasUrls?: boolean;
        };
        /** @description Salted hashes of the Python globals that the code of a step names. */
        GlobalHashes: {
            salt?: string;
            /** @description The first hexadecimal digits of each hash, by the name of the global. */
            hashes?: {
                [key: string]: string;
            };
        };
        /** @description The GPUs that an attempt held, and what it made of them. */
        GpuUsage: {
            /** @description As `nvidia-smi` prints it, such as `NVIDIA H200`. */
            model?: string;
            /** @description The version of the driver. */
            driver?: string;
            /** @description In thousandths of a GPU. A share grows after an attempt has run out of its memory. */
            requestedMillis?: number;
            /** @description The average over the attempt and its devices, including the neighbours of a share. Absent if the attempt has ended before it was measured. */
            utilizationPercent?: number;
            peakMemoryBytes?: number;
        };
        HandshakeRequest: {
            /** @description The caller and its own address. The callee's list may be out of date. */
            caller?: components["schemas"]["PeerAddress"];
        };
        HandshakeResponse: {
            /** @description A random id of this process, by which a coordinator recognizes its own address. */
            instanceId?: string;
            /** @description The id of the responding member, which is derived from its storage id. */
            replicaId?: number;
            /** @description Empty if the member does not belong to a cluster yet. */
            clusterId?: string;
            members?: components["schemas"]["PeerAddress"][];
            /** @description Whether its disk is nearly full, in which case another member should lead. */
            lowDiskSpace?: boolean;
            /** @description The address for clients and workers, if it differs from the one for coordinators. */
            publicAddress?: string;
            /** @description Recent checksums of its state, which members compare. */
            stateChecksums?: components["schemas"]["StateChecksum"][];
            /** @description Why it cannot use the shared store, in which case another member should lead. Empty if it can. */
            storeError?: string;
            /** @description Its clock, in microseconds since the Unix epoch. */
            clockMicros?: number;
            /** @description The highest rule level that its binary supports. */
            ruleLevel?: number;
        };
        /** @description The result of one health check on one coordinator. */
        HealthCheck: {
            /** @description The name of the check, as in the metric `dagmar_healthy`. */
            name?: string;
            /** @description The address of the coordinator; empty for a single coordinator. */
            coordinator?: string;
            /** @description Whether the coordinator is ready only while this check passes. */
            isRequired?: boolean;
            /** @description Unset if the check has passed. */
            error?: components["schemas"]["Error"];
        };
        HoldPinsRequest: {
            /** @description The number that the caller passes in PinOwner. */
            uploadId?: number;
        };
        HoldPinsResponse: Record<string, never>;
        /** @description The digests that identify one container image. */
        ImageDigests: {
            digests?: string[];
        };
        /** @description Internal: something that a result was made from. */
        InheritedSource: {
            kind?: components["schemas"]["InheritedSourceKind"];
            /** @description The pipeline, and the partitions if the kind has any. */
            input?: components["schemas"]["BuildInput"];
            /** @description The number of the latest change to the pipelines of the namespace that the result has seen. */
            seenStamp?: number;
            /** @description The reference or the pipeline whose result had this source. */
            through?: string;
            /** @description For `VERSION`. */
            version?: number;
            /** @description For `INVALIDATED_RUN` and `OVERWRITTEN`. */
            runId?: string;
        };
        /**
         * @description Internal: how a result has used a pipeline.
         * @enum {string}
         */
        InheritedSourceKind: "INHERITED_SOURCE_KIND_UNSPECIFIED" | "INHERITED_SOURCE_KIND_VERSION" | "INHERITED_SOURCE_KIND_INPUT" | "INHERITED_SOURCE_KIND_CHILD" | "INHERITED_SOURCE_KIND_OBJECTS" | "INHERITED_SOURCE_KIND_UNREADY_INPUT" | "INHERITED_SOURCE_KIND_FORGOTTEN" | "INHERITED_SOURCE_KIND_INVALIDATED_RUN" | "INHERITED_SOURCE_KIND_OVERWRITTEN";
        InvalidateRunRequest: {
            /** @description An ended run. It may have been removed since. */
            runId?: string;
            /** @description What is wrong with its results, in at most 500 bytes. Required unless `dry_run` is set. */
            reason?: string;
            /** @description Only lists what was built from the run. */
            dryRun?: boolean;
        };
        InvalidateRunResponse: {
            /** @description The first 10,000 of the runs that were built from it, directly or not, oldest first. */
            staleRuns?: components["schemas"]["StaleRun"][];
            /** @description The number of all such runs. */
            staleRunCount?: number;
            /** @description The aliases that point to the invalidated run, or to a stale one. */
            aliases?: components["schemas"]["Alias"][];
            /** @description The runs that could not be read, and so may be stale too. */
            warnings?: string[];
        };
        /** @description An item, branch or iteration of a composite. */
        Item: {
            /** @description The path of the frame, such as `each[3]`. */
            path?: string;
            label?: string;
            status?: components["schemas"]["NodeStatus"];
            /**
             * @description Absent until the item has ended.
             * @example 1.5s
             */
            duration?: string;
            /** @description The values that distinguish it from other items, each as JSON. */
            argumentsJson?: {
                [key: string]: string;
            };
            /** @description The last value of each metric of its steps, as JSON. */
            metricsJson?: {
                [key: string]: string;
            };
            /** @description The path of its failed step, or else of its only step; otherwise empty. */
            step?: string;
            /** @description The error line of its failed step, or how that step failed. */
            error?: string;
            /** @description Whether all of its tasks were cache hits. */
            isCached?: boolean;
            /** @description Whether it is no part of the result, because only an earlier attempt of a step has added it. */
            isDropped?: boolean;
            /** @description It is a call of a dynamic function, so other items can have other steps. */
            isCall?: boolean;
        };
        /** @description An item of a stream. */
        ItemRecord: {
            /** @description The item, without a name. */
            value?: components["schemas"]["NamedValue"];
            /** @description Its index in the producer's list. After a retry, this can differ from the number in its path. */
            position?: number;
        };
        JoinRequest: {
            /** @description A join token from CreateToken. */
            token?: string;
            /** @description A PKCS #10 request in DER. Only its public key is used. */
            signingRequest?: string;
        };
        JoinResponse: {
            /** @description The member's X.509 certificate, in PEM. */
            certificate?: string;
            /** @description The certificate of the cluster's certificate authority, whose hash is in the token. */
            caCertificate?: string;
            /** @description The name of the user, or of the worker's fleet. */
            name?: string;
        };
        /** @description A cache entry with its key. */
        KeyedCacheEntry: {
            /** @description A SHA-256. */
            key?: string;
            /** @description A list of traces, in its stored form with a checksum. */
            entry?: string;
        };
        /** @description A key and a value that describe a worker, and that steps can require. */
        Label: {
            key?: string;
            value?: string;
        };
        /** @description The last value of a metric. */
        LastMetricValue: {
            /** @description The value as JSON, formatted like Python's `json.dumps`. */
            json?: string;
            /** @description The length of the series. */
            count?: number;
            /** @description Whether the JSON run log shows the series as an object from step to value. */
            isTracked?: boolean;
        };
        /** @description An input or an output of a step. */
        LineageItem: {
            kind?: components["schemas"]["LineageItemKind"];
            /** @description A path, or the name of a parameter or a package. */
            name?: string;
            /** @description Set for a file or a directory. */
            artifact?: components["schemas"]["Artifact"];
            /** @description The JSON of a value, truncated to 200 characters, the version of a package, or a count of files. */
            value?: string;
            /** @description The steps that produced an input, as `RUN/STEP`, at most 10. Empty for a raw input. */
            producers?: string[];
        };
        /**
         * @description What a LineageItem is.
         * @enum {string}
         */
        LineageItemKind: "LINEAGE_ITEM_KIND_UNSPECIFIED" | "LINEAGE_ITEM_KIND_PROJECT_FILE" | "LINEAGE_ITEM_KIND_EXTERNAL_FILE" | "LINEAGE_ITEM_KIND_ARTIFACT" | "LINEAGE_ITEM_KIND_DATA" | "LINEAGE_ITEM_KIND_VALUE" | "LINEAGE_ITEM_KIND_METRIC" | "LINEAGE_ITEM_KIND_CREDENTIAL_FILE" | "LINEAGE_ITEM_KIND_PACKAGE" | "LINEAGE_ITEM_KIND_SYSTEM" | "LINEAGE_ITEM_KIND_NETWORK";
        /** @description A step in the lineage of a file. */
        LineageStep: {
            runId?: string;
            /** @description The path of the step. Empty for the input parameters of the run. */
            step?: string;
            /** @description Backward: all inputs. Forward: those that come from the file. */
            inputs?: components["schemas"]["LineageItem"][];
            /** @description Backward: the outputs that lead to the file. Forward: all outputs. */
            outputs?: components["schemas"]["LineageItem"][];
            /** @description The number of inputs and outputs that are not listed. */
            omittedItemCount?: number;
            /** @description Without a trace, only parameters and artifacts are known. */
            traced?: boolean;
            /** @description For a cache hit, the step that computed the result, as `RUN/STEP`. */
            cachedFrom?: string;
            /** @description The hash of the code snapshot, in hexadecimal; empty if there is none. */
            snapshot?: string;
            /** @description The git commit; empty if there is none. */
            commit?: string;
            /** @description The code differed from the commit. */
            uncommittedChanges?: boolean;
        };
        ListAliasesRequest: {
            /** @description Lists the versions of this alias, newest first. If empty, lists all current aliases by name. */
            name?: string;
        };
        ListAliasesResponse: {
            /** @description At most 2,000. */
            aliases?: components["schemas"]["Alias"][];
        };
        ListArtifactsRequest: {
            /** @description Its path may be a glob pattern. */
            selector?: components["schemas"]["ArtifactSelector"];
            /** @description Lists all files, links and empty directories, instead of one level. */
            recursive?: boolean;
        };
        /** @description One page of a listing. A page can be empty without being the last. */
        ListArtifactsResponse: {
            /** @description In the order of their paths. */
            artifacts?: components["schemas"]["Artifact"][];
        };
        ListAttentionItemsRequest: Record<string, never>;
        ListAttentionItemsResponse: {
            /** @description At most 20 of each kind, newest first. */
            items?: components["schemas"]["AttentionItem"][];
            /** @description The number of items omitted from `items`. */
            omittedCount?: number;
        };
        /** @description Each field that is set narrows the list. */
        ListAuditRecordsRequest: {
            /**
             * Format: date-time
             * @description The earliest time.
             */
            startTime?: string;
            /**
             * Format: date-time
             * @description The first time that is left out.
             */
            endTime?: string;
            caller?: string;
            namespace?: string;
            method?: string;
            outcome?: components["schemas"]["AuditOutcome"];
            /** @description At most 1,000, which is the default. */
            pageSize?: number;
            /** @description The `next_page_token` of the previous page. */
            pageToken?: string;
        };
        ListAuditRecordsResponse: {
            records?: components["schemas"]["AuditRecord"][];
            /** @description Empty on the last page. */
            nextPageToken?: string;
            /** @description The segments that are damaged, and whose records are therefore missing. */
            warnings?: string[];
        };
        ListBackfillsRequest: {
            /** @description Empty for the backfills of all pipelines. */
            pipeline?: string;
        };
        ListBackfillsResponse: {
            backfills?: components["schemas"]["Backfill"][];
        };
        ListDeliveriesRequest: {
            /** @description Only the deliveries of this run; those of all runs if empty. */
            runId?: string;
            /** @description The `next_page_token` of the previous response. */
            pageToken?: number;
        };
        ListDeliveriesResponse: {
            /** @description In the order in which they were requested. */
            deliveries?: components["schemas"]["Delivery"][];
            /** @description Zero on the last page. */
            nextPageToken?: number;
            /** @description Set if the selected runs may lack further deliveries. */
            unlisted?: components["schemas"]["UnlistedDeliveries"];
        };
        ListFailuresRequest: {
            runId?: string;
            /** @description 10 by default, at most 100. */
            pageSize?: number;
        };
        ListFailuresResponse: {
            failures?: components["schemas"]["StepFailure"][];
            /** @description The number of failed steps, including those that are not listed. */
            totalSize?: number;
        };
        ListIdentitiesRequest: Record<string, never>;
        ListIdentitiesResponse: {
            /** @description Sorted by name. */
            members?: components["schemas"]["MemberSummary"][];
        };
        ListItemsRequest: {
            runId?: string;
            /** @description The path of a composite. */
            path?: string;
            /** @description `index`, `duration`, `argument.NAME` or `metric.NAME`. Items without that value come last. By default failed items are first, then running ones, then all others by index. */
            orderBy?: string;
            descending?: boolean;
            /** @description Only items with one of these statuses; any status if empty. */
            statuses?: components["schemas"]["NodeStatus"][];
            /** @description 50 by default, at most 1,000. */
            pageSize?: number;
            /** @description The number of items to skip. */
            offset?: number;
        };
        ListItemsResponse: {
            items?: components["schemas"]["Item"][];
            /** @description The number of matching items on all pages. Items that have not started are not listed. */
            totalSize?: number;
            /** @description All items of the composite by status, including those that have not started. */
            counts?: components["schemas"]["NodeCounts"];
            /** @description The names of the arguments of all items. At most 20. */
            argumentNames?: string[];
            /** @description The names of the metrics of all items, sorted. At most 50. */
            metricNames?: string[];
        };
        ListMembersRequest: Record<string, never>;
        ListMembersResponse: {
            /** @description Empty for a single coordinator. */
            members?: components["schemas"]["Coordinator"][];
        };
        ListNamespacesRequest: Record<string, never>;
        ListNamespacesResponse: {
            /** @description Sorted by name, with `default` first. */
            namespaces?: components["schemas"]["NamespaceSummary"][];
        };
        ListPipelineOverviewsRequest: {
            /** @description Only pipelines whose name contains this text, ignoring case. */
            search?: string;
            /** @description 50 by default, at most 200. */
            pageSize?: number;
            /** @description The `next_page_token` of the previous page. */
            pageToken?: string;
        };
        ListPipelineOverviewsResponse: {
            pipelines?: components["schemas"]["PipelineOverview"][];
            /** @description Empty on the last page. */
            nextPageToken?: string;
            /** @description The number of matching pipelines on all pages. */
            totalSize?: number;
        };
        ListPipelinesRequest: {
            /** @description Defaults to 1,000, which is also the maximum. */
            pageSize?: number;
            /** @description The `next_page_token` of the previous page. */
            pageToken?: string;
        };
        ListPipelinesResponse: {
            pipelines?: components["schemas"]["PipelineSummary"][];
            /** @description Empty on the last page. */
            nextPageToken?: string;
        };
        ListPoolsRequest: Record<string, never>;
        ListPoolsResponse: {
            /** @description Sorted by name. */
            pools?: components["schemas"]["Pool"][];
        };
        ListReleasesRequest: Record<string, never>;
        ListReleasesResponse: {
            /** @description The latest 100, newest first. */
            releases?: components["schemas"]["Release"][];
        };
        ListRunningStepsRequest: {
            runId?: string;
            /** @description The path of a step, composite, frame or rank; empty for the whole run. */
            path?: string;
            /** @description Also reads the stacks, which can take a few seconds. */
            includeStacks?: boolean;
        };
        ListRunningStepsResponse: {
            /** @description In the order of the run log. At most 64. */
            steps?: components["schemas"]["RunningStep"][];
            /** @description The number of running attempts and ranks, including those that are not listed. */
            totalSize?: number;
        };
        ListRunsRequest: {
            /** @description The maximum number of runs to return: 100 by default, at most 1,000. A shorter page is not necessarily the last. */
            pageSize?: number;
            /** @description `next_page_token` of the previous page. */
            pageToken?: string;
            /** @description Runs with one of these statuses; any status if empty. */
            statuses?: components["schemas"]["RunStatus"][];
            /** @description Runs of this pipeline, exactly as in `RunSummary.pipeline`. */
            pipeline?: string;
            /** @description Runs with this tag. */
            tag?: string;
            /**
             * Format: date-time
             * @description Runs that started at or after this time.
             */
            since?: string;
            /**
             * Format: date-time
             * @description Runs that started before this time.
             */
            until?: string;
            /** @description Runs in one of these states; any state if empty. */
            states?: components["schemas"]["RunState"][];
            /** @description Runs whose id, pipeline, tag or partition contains this text, ignoring case. */
            search?: string;
            /** @description Runs that started with these parameters. Each value is written as in `-p name=value`. */
            parameters?: {
                [key: string]: string;
            };
            /** @description Also returns the initial parameters of each run. */
            includeParameters?: boolean;
            /** @description Lets `pipeline` also match a pipeline's file name, with or without the extension. */
            matchFileNames?: boolean;
        };
        ListRunsResponse: {
            runs?: components["schemas"]["RunSummary"][];
            /** @description Pass this as `page_token` to get the next page. Empty on the last page. */
            nextPageToken?: string;
            /** @description With `include_parameters`: the parameters of `runs`, by run id. */
            parameters?: {
                [key: string]: components["schemas"]["RunParameters"];
            };
        };
        ListWorkersRequest: {
            /** @description The most workers to return; 0 returns all. Set it in a cluster with thousands of workers. */
            pageSize?: number;
            /** @description The `next_page_token` of the previous page. */
            pageToken?: string;
            /** @description Only the workers whose names start with this. */
            namePrefix?: string;
            /** @description Only the workers that are unhealthy, disconnected or lost. */
            onlyUnavailable?: boolean;
            /** @description Asks the first 100 workers of the page for their `usage`. */
            includeUsage?: boolean;
        };
        ListWorkersResponse: {
            workers?: components["schemas"]["WorkerSummary"][];
            /** @description Empty on the last page. */
            nextPageToken?: string;
            totals?: components["schemas"]["WorkerTotals"];
        };
        /** @description Gaps in the output of an attempt. */
        LogEnd: {
            /** @description Bytes that were discarded because the output exceeded its limit. */
            droppedBytes?: number;
            /** @description The worker died, so the end of the output may be missing. */
            isTruncated?: boolean;
        };
        /** @description A byte range in a worker's log segments. */
        LogRange: {
            /** @description The number of the segment file. */
            segment?: number;
            offset?: number;
            length?: number;
            /** @description Bytes that were discarded because the output exceeded its limit. */
            droppedBytes?: number;
            /** @description Identifies the attempt's chunks. The range may also contain those of other attempts. */
            fence?: number;
        };
        LoginRequest: {
            /** @description From StartDeviceLogin. */
            deviceCode?: string;
            authorizationCode?: components["schemas"]["AuthorizationCode"];
            /** @description The ID token of a CI job. */
            idToken?: string;
        };
        LoginResponse: {
            session?: components["schemas"]["LoginSession"];
            pending?: components["schemas"]["PendingLogin"];
        };
        LoginSession: {
            /** @description An API token, to be sent as `authorization: Bearer TOKEN`. */
            token?: string;
            /** Format: date-time */
            expireTime?: string;
            /** @description The member's name. */
            name?: string;
            /** @description The role in the whole cluster, such as `viewer`; may be empty. */
            clusterRole?: string;
            /** @description The roles in single namespaces, sorted by namespace. */
            namespaceRoles?: components["schemas"]["SessionRole"][];
        };
        LogoutRequest: Record<string, never>;
        LogoutResponse: Record<string, never>;
        /** @description A user, an API client or a fleet of workers. */
        MemberSummary: {
            id?: string;
            name?: string;
            /** @description `user`, `workers`, `sso` or `external`. */
            kind?: string;
            roles?: components["schemas"]["RoleGrant"][];
            /** @description Present for workers whose labels are restricted. */
            allowedLabels?: components["schemas"]["AllowedLabels"];
            /** @description The admin who created the member, or the issuer that signed it in. */
            creator?: string;
            /** Format: date-time */
            createTime?: string;
            revoked?: boolean;
            /** @description The tokens that have not expired. */
            tokens?: components["schemas"]["TokenSummary"][];
        };
        /** @description The values of one metric. NaN and infinity are the JSON strings "NaN", "Infinity" and "-Infinity". */
        Metric: {
            name?: string;
            /** @description The value that was recorded last, as JSON. */
            lastJson?: string;
            /** @description The number of values. */
            count?: number;
            /** @description In the order in which they were recorded. */
            points?: components["schemas"]["MetricPoint"][];
        };
        /** @description One value of a metric. */
        MetricPoint: {
            /** @description The position that the step reported, such as an epoch. */
            step?: number;
            /** Format: date-time */
            time?: string;
            /** @description The value, as JSON. */
            valueJson?: string;
            /** @description The number of values that were recorded before this one. */
            index?: number;
        };
        /** @description The last values of a step's metrics. `GetMetrics` returns all values. */
        MetricSummary: {
            /** @description By the name of the metric. */
            lastValues?: {
                [key: string]: components["schemas"]["LastMetricValue"];
            };
            /** @description Whether metrics are missing here. */
            isPartial?: boolean;
        };
        /** @description Partitions of one pipeline, in consecutive periods, that have no result. */
        MissingResults: {
            pipeline?: string;
            /** @description `FROM..TO`, both included. Empty for a pipeline without partitions, which has to be run again. */
            partitions?: string;
            /** @description The number of partitions. With a second dimension, a period need not lack all of its keys. */
            count?: number;
            /** @description False if their runs were removed. */
            isAdopted?: boolean;
        };
        /** @description A parameter, or an output of a step. */
        NamedValue: {
            name?: string;
            /** @description The value as JSON, formatted like Python's `json.dumps`. */
            json?: string;
            /** @description For a step's output: a map keeps only the value of its last item, instead of collecting a list. */
            exported?: boolean;
        };
        /** @description Settings to change. An absent field keeps its value. */
        NamespaceChanges: {
            /** @description At most 256 bytes. */
            description?: string;
            /** @description From 1, the default, to 1000. */
            weight?: number;
            /** @description The quota of CPUs, in thousandths. */
            cpuMillis?: components["schemas"]["QuotaLimit"];
            gpus?: components["schemas"]["QuotaLimit"];
            memoryBytes?: components["schemas"]["QuotaLimit"];
            runs?: components["schemas"]["QuotaLimit"];
        };
        /** @description The most that a namespace may use at once. An absent field is unlimited. */
        NamespaceQuota: {
            /** @description CPUs, in thousandths. */
            cpuMillis?: number;
            gpus?: number;
            memoryBytes?: number;
            /** @description Runs in progress, not counting child runs. Further runs are queued. */
            runs?: number;
        };
        /** @description A namespace with its settings and its current usage. */
        NamespaceSummary: {
            name?: string;
            description?: string;
            /** @description The caller's role in it: viewer, submitter, operator or admin. */
            role?: string;
            /** @description Its share of contended workers, relative to other namespaces. */
            weight?: number;
            quota?: components["schemas"]["NamespaceQuota"];
            usage?: components["schemas"]["NamespaceUsage"];
        };
        /** @description What the running steps of a namespace have requested, and what waits. */
        NamespaceUsage: {
            /** @description CPUs, in thousandths. */
            cpuMillis?: number;
            /** @description Rounded up if steps share GPUs. */
            gpus?: number;
            memoryBytes?: number;
            /** @description The runs that count towards the quota. */
            runs?: number;
            /** @description The runs that wait for the quota. */
            queuedRuns?: number;
            /** @description The steps that are ready and have not started. */
            waitingSteps?: number;
        };
        /** @description The number of steps in a run or a composite, by status. `success` and `fail` nodes are not counted. */
        NodeCounts: {
            waiting?: number;
            active?: number;
            succeeded?: number;
            failed?: number;
            skipped?: number;
            cancelled?: number;
        };
        /** @description The record of one step. A step in a map has one record for each item. */
        NodeRecord: {
            /** @description The path, such as `train` or `each[3].fit`. */
            path?: string;
            status?: components["schemas"]["NodeStatus"];
            /** @description Why the node was skipped, or failed without an attempt. */
            reason?: string;
            attempts?: components["schemas"]["AttemptRecord"][];
            /** @description The index of the Raft log entry that ended the step. */
            endIndex?: number;
            /** @description The values that the step has returned. */
            outputs?: components["schemas"]["NamedValue"][];
            /** @description For a composite: the number of items, branches or iterations. */
            frameCount?: number;
            /** @description The decision that ended an approval step. */
            approval?: components["schemas"]["ApprovalDecision"];
            /**
             * Format: date-time
             * @description When a wait, a child run or an unanswered approval ended.
             */
            waitEndTime?: string;
            metadata?: components["schemas"]["StepMetadata"];
            /** @description What the step has stored. Where several contain a path, the last one counts. */
            artifacts?: components["schemas"]["ArtifactRecord"][];
        };
        /**
         * @description Status of a node or a frame.
         * @enum {string}
         */
        NodeStatus: "NODE_STATUS_UNSPECIFIED" | "NODE_STATUS_WAITING" | "NODE_STATUS_READY" | "NODE_STATUS_LEASED" | "NODE_STATUS_SUCCEEDED" | "NODE_STATUS_FAILED" | "NODE_STATUS_SKIPPED" | "NODE_STATUS_CANCELLED";
        /** @description The destination of a run's notifications. */
        NotifierConfig: {
            /** @description Required. The webhook or plugin to notify. */
            target?: components["schemas"]["ServiceTarget"];
            /** @description Sends no notification when the run succeeds. */
            failuresOnly?: boolean;
        };
        /** @description A run that has not ended, or is not in the history yet. */
        OpenRun: {
            /** @description The namespace of the run. */
            namespace?: string;
            /** @description The id of the run in its namespace. */
            runId?: string;
            /** @description The state as in `dagmar ls`, such as `running` or `paused`. */
            state?: string;
        };
        /** @description Where a small file is in a blob that holds many. Download the blob with BlobService.GetBlobs. */
        PackLocation: {
            /** @description The hash of the blob, in hexadecimal. */
            sha256?: string;
            /** @description The size of the blob in bytes. */
            size?: number;
            /** @description The position of the file's first byte. */
            offset?: number;
        };
        /** @description A declared parameter of a pipeline. */
        Parameter: {
            name?: string;
            kind?: components["schemas"]["ParameterKind"];
            /** @description The default value, as canonical JSON. */
            default?: string;
            description?: string;
            /** @description The allowed values, as canonical JSON; empty if all values of the type are allowed. */
            choices?: string[];
            /** @description Whether `partition` or `on` declares the parameter. */
            isImplicit?: boolean;
            /** @description Whether the value comes from the run's partition or scheduled time. */
            isBound?: boolean;
        };
        /** @enum {string} */
        ParameterKind: "PARAMETER_KIND_UNSPECIFIED" | "PARAMETER_KIND_ANY" | "PARAMETER_KIND_BOOLEAN" | "PARAMETER_KIND_INTEGER" | "PARAMETER_KIND_NUMBER" | "PARAMETER_KIND_STRING" | "PARAMETER_KIND_LIST" | "PARAMETER_KIND_OBJECT" | "PARAMETER_KIND_FILE" | "PARAMETER_KIND_DIR" | "PARAMETER_KIND_DATE" | "PARAMETER_KIND_DATETIME";
        /** @description A step that starts another run and waits for its first generation. */
        ParentRun: {
            /** @description The run to which the step belongs. */
            runId?: string;
            /** @description The dot path of the step. */
            step?: string;
            /** @description The number of runs above the child; at least 1. */
            depth?: number;
            /** @description Internal: the number of the parent in the coordinator's state. */
            runNumber?: number;
            /** @description Internal: the row of the step. */
            row?: number;
            /** @description Internal: the request of the step that the child fulfils. */
            ticket?: number;
            /** @description Internal: which of the equal calls the step is. It is part of the child's cache keys. */
            occurrence?: components["schemas"]["Digest"];
        };
        /** @description The period, and optionally the key, that a run is for. */
        Partition: {
            /** @description The period, such as `2026-12-01`, or several as `2026-12-01..2026-12-31`. */
            key?: string;
            /** @description The number of periods since 1970. */
            number?: number;
            /** Format: date-time */
            startTime?: string;
            /**
             * Format: date-time
             * @description The start of the next partition.
             */
            endTime?: string;
            /** @description One of the keys that the pipeline lists under `partition`, such as a customer. */
            dimensionKey?: string;
            /** @description How many periods after that one the run is also for. See `max_per_run`. */
            furtherPeriods?: number;
        };
        /** @description How many partitions of a pipeline are in each state. */
        PartitionCounts: {
            done?: number;
            /** @description Includes those that are ready, and wait for their turn. */
            waiting?: number;
            running?: number;
            /** @description Failed, cancelled or invalidated. */
            failed?: number;
            missing?: number;
            stale?: number;
            /** @description Past their deadline. These are also counted under their state. */
            late?: number;
            /** @description Missing, but from before the first deploy. These need no attention. */
            history?: number;
        };
        /** @description Consecutive periods of a pipeline, with all their keys. */
        PartitionSpan: {
            /** @description Its periods, as `FROM..TO`. */
            partitions?: string;
            counts?: components["schemas"]["PartitionCounts"];
            /** @description The range to request in order to see its worst partition: up to 31 periods around that one. */
            page?: string;
        };
        /** @enum {string} */
        PartitionState: "PARTITION_STATE_UNSPECIFIED" | "PARTITION_STATE_MISSING" | "PARTITION_STATE_WAITING" | "PARTITION_STATE_QUEUED" | "PARTITION_STATE_RUNNING" | "PARTITION_STATE_SUCCEEDED" | "PARTITION_STATE_FAILED" | "PARTITION_STATE_CANCELLED" | "PARTITION_STATE_STALE";
        /** @description The latest state of one partition. */
        PartitionStatus: {
            /** @description Its period, such as `2026-10-01`. */
            key?: string;
            state?: components["schemas"]["PartitionState"];
            /** @description Its latest run that counts, if it has one. */
            run?: components["schemas"]["PipelineRun"];
            /** @description The conditions under `on` that do not hold yet: `schedule`, `objects` or `success of NAME`. */
            waitingFor?: string[];
            /** @description Its key in the second dimension; empty if the pipeline has none. */
            dimensionKey?: string;
            /** @description Why it is in this state, such as `orders 2026-10-01 was rebuilt`. Empty if the state says it all. */
            reason?: string;
            /** @description Whether its deadline has passed without a successful run. */
            isLate?: boolean;
            /**
             * Format: date-time
             * @description The first scheduled time at or after its end. Without a schedule, its end.
             */
            dueTime?: string;
            /** @description The name of its pipeline. */
            pipeline?: string;
            /** @description Whether it is missing only because it is from before the first deploy, or before its key was added. It then needs no attention, and is not in `PartitionCounts.missing`. */
            isHistory?: boolean;
            /** @description Whether a user has adopted it. It then has no run and no result. */
            isAdopted?: boolean;
            /** @description Whether `run` has been removed, and with it the result. */
            isRunRemoved?: boolean;
            /** @description Whether it has no run and needs none, because its key starts later or was removed. */
            isUnneeded?: boolean;
        };
        PausePipelineRequest: {
            name?: string;
            /** @description False resumes the pipeline. */
            paused?: boolean;
        };
        PausePipelineResponse: {
            pipeline?: components["schemas"]["PipelineSummary"];
        };
        PauseRunRequest: {
            /** @description An idempotency key: 16 random bytes, unchanged if the request is repeated. */
            requestId?: string;
            runId?: string;
            /** @description Resumes the run instead of pausing it. */
            resume?: boolean;
        };
        PauseRunResponse: Record<string, never>;
        PeerAddress: {
            replicaId?: number;
            /** @description Empty if unknown. */
            address?: string;
        };
        /** @description The user has not confirmed the device code yet. */
        PendingLogin: {
            /** @description The client must add five seconds to its poll interval. */
            slowDown?: boolean;
        };
        /** @description What one period of a run for several periods reads. */
        PeriodInputs: {
            /** @description One entry for each dependency that has partitions for this period, or has none at all. */
            inputs?: components["schemas"]["BuildInput"][];
            /** @description One of them that another run has written meanwhile. It makes this period stale. */
            unreadyInput?: components["schemas"]["BuildInput"];
        };
        PinBlobsRequest: {
            /** @description The SHA-256 of each blob. A request can have 100,000. */
            digests?: string[];
            /** @description Required. */
            owner?: components["schemas"]["PinOwner"];
        };
        PinBlobsResponse: Record<string, never>;
        /** @description Who relies on pinned blobs. Set one of the fields. */
        PinOwner: {
            /** @description The lease number of the caller's attempt. The pins last until its run ends. */
            fence?: number;
            /** @description A random number that a client has chosen. The pins last until its HoldPins call ends, or without such a call until five minutes after the last pin. */
            uploadId?: number;
        };
        /** @description A pipeline with its latest runs. */
        PipelineOverview: {
            /** @description As in `RunSummary.pipeline`. */
            name?: string;
            /** @description Absent if the pipeline is not deployed. */
            deployment?: components["schemas"]["PipelineSummary"];
            /** @description At most 30, newest first by their first submission. */
            runs?: components["schemas"]["RunSummary"][];
        };
        /** @description A run of a deployed pipeline. */
        PipelineRun: {
            runId?: string;
            status?: components["schemas"]["RunStatus"];
            version?: number;
            /** Format: date-time */
            submitTime?: string;
        };
        /** @description A deployed pipeline in a list of pipelines. */
        PipelineSummary: {
            name?: string;
            description?: string;
            /** @description The current version. */
            version?: components["schemas"]["PipelineVersion"];
            /** @description The user who has paused the pipeline; empty if it is not paused. */
            pausedBy?: string;
            /** @description The cron expression of `on.schedule`. */
            cron?: string;
            /** @description The IANA time zone of `cron`, or else of the partitions. */
            timeZone?: string;
            /**
             * Format: date-time
             * @description When the schedule is next due. Absent while the pipeline is paused.
             */
            nextRunTime?: string;
            /** @description The other pipelines that this one depends on, through `on.success` or references to partitions. */
            upstream?: string[];
            /** @description The prefix of `on.objects`. */
            objects?: string;
            /** @description The name of the partition's parameter; empty without partitions. */
            partitionName?: string;
            /** @description `hour`, `day`, `week`, `month`, or a length such as `4h`. */
            partitionPeriod?: string;
            maxRuns?: number;
            /** @example 1.5s */
            deadline?: string;
            /** @description The number of runs that have started and not ended. */
            activeRuns?: number;
            /** @description The number of runs that are due or created, and wait for their turn. */
            queuedRuns?: number;
            /** @description The run that was created last. */
            lastRun?: components["schemas"]["PipelineRun"];
            /** @description Why runs cannot start or objects cannot be listed at the moment. */
            errors?: string[];
            /** @description The key of the first partition. */
            firstPartition?: string;
            /** @description The IANA time zone of the partitions. */
            partitionTimeZone?: string;
            /** @description Absent without partitions. */
            partitionCounts?: components["schemas"]["PartitionCounts"];
            /** @description The name of the second dimension of the partitions, such as `customer`; empty if there is none. */
            dimensionName?: string;
            /** @description The keys of that dimension. */
            dimensionKeys?: string[];
            /**
             * @description Stale partitions that have ended within this time are rebuilt automatically.
             * @example 1.5s
             */
            refresh?: string;
            /** @description Without partitions: whether the result of its latest ended run is good, failed or stale. Unlike `last_run`, it ignores runs that do not count. Unspecified if there is no such run. */
            resultState?: components["schemas"]["PartitionState"];
            /** @description The other pipelines whose latest success its parameters refer to, as with `train@latest`. */
            referencedPipelines?: string[];
            /** @description The aliases that its parameters refer to, such as `churn@prod`. */
            referencedAliases?: string[];
            /** @description The first period of each of `dimension_keys` that starts after `first_partition`. */
            dimensionKeyStarts?: {
                [key: string]: string;
            };
        };
        /** @description An immutable version of a deployed pipeline. */
        PipelineVersion: {
            /** @description Counts from 1. */
            number?: number;
            /** Format: date-time */
            createTime?: string;
            author?: components["schemas"]["Submitter"];
            /** @description The git commit; empty if there is none. */
            commit?: string;
            /** @description Whether the project had changes that the commit lacks. */
            isDirty?: boolean;
            /** @description Where the pipeline comes from, such as a repository. */
            project?: string;
            /** @description The pipeline file within the project. */
            file?: string;
            /** @description No run starts with it. What it has built is stale, unless somebody has adopted that. */
            isRolledBack?: boolean;
            /** @description The user who has adopted what it has built; empty if nobody has. */
            adoptedBy?: string;
        };
        PlanRunRequest: {
            /** @description The submission to plan. Its `transferred` field is ignored. */
            submission?: components["schemas"]["SubmitRunRequest"];
        };
        PlanRunResponse: {
            plan?: components["schemas"]["RunPlan"];
        };
        /** @description The plan for one task, across all map items and loop iterations that contain it. */
        PlannedStep: {
            /** @description A step path with `[*]` for the items of maps and the iterations of loops. */
            path?: string;
            action?: components["schemas"]["StepAction"];
            /** @description The number of instances that reuse a successful result. */
            reusedCount?: number;
            /** @description The number of instances of the earlier run that run again. */
            rerunCount?: number;
            /** @description Human-readable reasons for `action`. */
            reasons?: string[];
            /** @description For a dry run on a cluster: the first 100 workers that meet the task's requirements, by name. */
            workers?: string[];
            /** @description For a dry run on a cluster: the number of workers that meet the task's requirements. */
            eligibleWorkerCount?: number;
        };
        /** @description A pool and its current use. */
        Pool: {
            name?: string;
            /** @description The number of slots. Absent if steps use the pool, but it is not defined. */
            size?: number;
            /** @description The slots in use. Exceeds `size` for a while after the pool has shrunk. */
            usedCount?: number;
            /** @description The steps that are ready and have no slot yet. Absent for the pools of a directory. */
            waitingCount?: number;
            /** @description At most 100 of the steps that hold a slot, as `RUN/STEP`. */
            holders?: string[];
            /** @description How many steps may start in a period, such as `150/s`. Absent if that is unlimited. */
            rate?: string;
        };
        /** @description How the steps before a failure handler or a finalizer ended. */
        PrecedingSteps: {
            /** @description `succeeded`, `failed` or `cancelled`. */
            state?: string;
            /** @description The first failures, as a JSON list of objects. */
            failuresJson?: string;
        };
        PrefetchCacheEntriesRequest: {
            /** @description The key of each entry. */
            keys?: string[];
        };
        PrefetchCacheEntriesResponse: Record<string, never>;
        /** @description An HTTP request to the shared store that needs no credentials. It is valid for five minutes, for anybody who has it. */
        PresignedRequest: {
            url?: string;
            /** @description The headers that must be sent, with exactly these values. */
            headers?: {
                [key: string]: string;
            };
        };
        ProbeStoreRequest: Record<string, never>;
        ProbeStoreResponse: {
            /** @description A GET. Unset if the coordinator cannot sign URLs. */
            request?: components["schemas"]["PresignedRequest"];
            /** @description The body with which the store answers it. */
            storeId?: string;
        };
        /** @description A file that a person or a step has written or removed after the snapshot of a run in place. Attempts that ran between the two times may have found any content in it. */
        ProjectEdit: {
            /** @description Relative to the project. Empty if there were too many files: it then stands for any file with the same `is_code`. */
            path?: string;
            /** @description True for a source file, a script and the notebook of a step. */
            isCode?: boolean;
            /**
             * Format: date-time
             * @description The last time at which the file was known to match the snapshot.
             */
            since?: string;
            /**
             * Format: date-time
             * @description When the run was retried or resumed; absent if it was not.
             */
            until?: string;
        };
        PutCacheEntriesRequest: {
            /** @description The lease number of the attempt. */
            fence?: number;
            /** @description What to put in front of each entry. */
            entries?: components["schemas"]["KeyedCacheEntry"][];
        };
        PutCacheEntriesResponse: Record<string, never>;
        PutCheckpointRequest: {
            /** @description The SHA-256 of the step's dot path. */
            key?: string;
            /** @description The lease number of the attempt. The request is ignored if the recorded checkpoint has a higher one. */
            fence?: number;
            /** @description The SHA-256 of the blob that lists the checkpoint's files. Empty if the step no longer needs them. */
            digest?: string;
            /** @description The step's run. The files are deleted with it. */
            runId?: string;
            /** @description Orders the requests of one lease. */
            sequence?: number;
        };
        PutCheckpointResponse: Record<string, never>;
        /** @description A pipeline in a Python program, and how the steps of a run import that program. */
        PythonPipeline: {
            /** @description Its name in the program. Before the program is loaded, it is empty for the main pipeline. */
            name?: string;
            /** @description The name of the program's module; empty if no step calls one of its functions. */
            module?: string;
            /** @description The `DAGMAR_PYTHONPATH` of the steps; absent until the pipeline is compiled. */
            searchPath?: string;
        };
        /** @description Steps with identical requirements that would start immediately if there were enough workers. */
        QueuedSteps: {
            stepCount?: number;
            /** @description The CPUs that each step needs, in thousandths. */
            cpuMillis?: number;
            /** @description Memory in bytes, GPUs, and custom resources. */
            resources?: components["schemas"]["ResourceAmount"][];
            /** @description Labels that the worker must have. */
            labels?: components["schemas"]["Label"][];
            /**
             * @description The longest time limit among them; absent if any step has none.
             * @example 1.5s
             */
            timeLimit?: string;
            /** @description Workers that could run these steps, but are busy with others. */
            busyWorkerCount?: number;
            /** @description Workers that lack the resources even when idle. */
            undersizedWorkerCount?: number;
            /** @description Workers without these labels. */
            unlabeledWorkerCount?: number;
            /** @description Workers that accept no steps because they are draining. */
            drainingWorkerCount?: number;
            /** @description Workers that are out of contact. */
            disconnectedWorkerCount?: number;
            /** @description Workers that accept no steps because they are unhealthy. */
            unhealthyWorkerCount?: number;
            /** @description The namespace of these steps; empty for `default`. */
            namespace?: string;
            /** @description For steps with `nodes`: the number of such workers that each step needs at once. */
            nodes?: number;
        };
        /** @description The new value of one quota. */
        QuotaLimit: {
            /** @description Absent for no limit. */
            limit?: number;
        };
        /** @description Two traced steps that use the same file in one directory, although nothing orders them. */
        Race: {
            /** @description The file, from the root of the project. */
            path?: string;
            /** @description The path of the step whose result depends on the order. */
            step?: string;
            /** @description The path of the step that writes the file. */
            other?: string;
            /** @description Whether `step` writes the file too. */
            isWrittenByBoth?: boolean;
            /** @description Whether `other` has changed content that `step` used, which fails the run. */
            isError?: boolean;
        };
        /** @description One process of an attempt of a step with `nodes`. */
        RankRecord: {
            /** @description The name of the worker that ran the process. */
            worker?: string;
            status?: components["schemas"]["AttemptStatus"];
            /** @description Set if the process failed. */
            exitReason?: components["schemas"]["ExitReason"];
            /** @description Once the attempt has ended, absent for rank 0, whose log is that of the attempt. */
            log?: components["schemas"]["LogRange"];
        };
        ReadArtifactRequest: {
            selector?: components["schemas"]["ArtifactSelector"];
            /** @description The position of the first byte. */
            offset?: number;
            /** @description The maximum number of bytes; absent for the rest of the file. */
            length?: number;
        };
        ReadArtifactResponse: {
            /** @description The file. Only the first message has it. */
            artifact?: components["schemas"]["Artifact"];
            /** @description The next chunk of its content. */
            data?: string;
        };
        ReadBlobRequest: {
            /** @description The SHA-256 of the blob. */
            digest?: string;
            /** @description Reads only a part of a blob that is one object. */
            range?: components["schemas"]["BlobRange"];
        };
        ReadBlobResponse: {
            /** @description The next bytes of the blob, or of its list of chunks. */
            data?: string;
            /** @description Set in the first message if the data is the stored form of a list of chunks. */
            isChunkList?: boolean;
            /** @description The length of a blob that is one object of more than 8 MiB, and has to be read in ranges. */
            oversizedBytes?: number;
        };
        ReadLogsRequest: {
            runId?: string;
            /** @description The path of a step, or of a composite or frame to read all steps in it. Empty for the whole run. */
            path?: string;
            /** @description The attempt to read; 0 for all attempts. */
            attempt?: number;
            /** @description Keeps streaming until the run ends. */
            follow?: boolean;
            /** @description Skips this many bytes at the start of each attempt. To resume, pass the last `next_offset` received, and select a single step and attempt. */
            offset?: number;
            /** @description With `follow`: stops when the step at `path` has ended, though a retry may run it again. */
            stopAtStepEnd?: boolean;
            /** @description Also sends the stored metrics of ended attempts, for a client that copies the run. */
            includeMetrics?: boolean;
        };
        ReadLogsResponse: {
            /** @description The path of the step that wrote `data`. */
            path?: string;
            /** @description The attempt that wrote `data`. */
            attempt?: number;
            /** @description True for stderr, false for stdout. */
            isStderr?: boolean;
            /** @description The next chunk of output. Not necessarily whole lines or valid UTF-8. */
            data?: string;
            /** @description Set on the last message of an attempt. */
            end?: components["schemas"]["LogEnd"];
            /**
             * Format: date-time
             * @description When the data was written. Absent in logs from versions that did not store it.
             */
            time?: string;
            /** @description Bytes omitted immediately before `data`, because the output exceeded its limit. */
            omittedBytes?: number;
            /** @description The offset in this attempt's output after `data`, including bytes skipped with `offset`. */
            nextOffset?: number;
            /** @description True if `data` is not output, but stored metrics. They do not count in offsets. */
            isMetrics?: boolean;
            /** @description The same for the stored curves of CPU and memory. */
            isUsage?: boolean;
        };
        /** @description The generation of a run from which a reference has taken a result. */
        ReferenceTarget: {
            /** @description A run in the same namespace or directory. */
            runId?: string;
            /** @description Tells the run from others that have had its ID. */
            uid?: string;
            /** @description The number of retries before that result. */
            generation?: number;
            /** @description The partition of that run; empty if it has none. */
            partition?: string;
            /** @description The dot path of the step; empty for a result of the whole run. */
            step?: string;
        };
        RegisterFilesRequest: {
            /** @description The lease number of the attempt. */
            fence?: number;
            /** @description The SHA-256 of the root of each tree. */
            digests?: string[];
        };
        RegisterFilesResponse: Record<string, never>;
        /** @description The deployment of all pipelines in a directory. */
        Release: {
            /** @description Counts from 1 in each namespace. */
            number?: number;
            /** Format: date-time */
            createTime?: string;
            /** @description The user who deployed it. */
            author?: string;
            /** @description Where the pipelines come from, such as a repository. */
            project?: string;
            /** @description The directory within the project; empty for its root. */
            directory?: string;
            /** @description The git commit; empty if there is none. */
            commit?: string;
            /** @description The names of the pipelines that it has changed. */
            pipelines?: string[];
            isRolledBack?: boolean;
        };
        /** @description One pipeline of a release. */
        ReleaseSubmission: {
            /** @description Defaults to the `name` in the pipeline. */
            name?: string;
            /** @description Required. What each run starts from. `run_id` and `request_id` are ignored. */
            submission?: components["schemas"]["SubmitRunRequest"];
        };
        /** @description What a release, or its rollback, does to one pipeline. */
        ReleasedPipeline: {
            name?: string;
            /** @description The version that is current afterwards. */
            version?: number;
            /** @description The version that was active before. Absent if the pipeline is new or was withdrawn. */
            previousVersion?: number;
            /** @description A withdrawn pipeline is paused. It keeps its versions and the records of its partitions. */
            isWithdrawn?: boolean;
            /** @description The differences between the two versions, one line each. */
            changes?: string[];
            /** @description The names of the parameters whose values were taken from the previous version. */
            keptParameters?: string[];
        };
        /**
         * @description How a Cause relates to a step whose results differ.
         * @enum {string}
         */
        Relevance: "RELEVANCE_UNSPECIFIED" | "RELEVANCE_INPUT" | "RELEVANCE_CANDIDATE" | "RELEVANCE_UNRELATED";
        Removal: {
            /** @description Increases with each removal; 0 if there are no more. */
            sequence?: number;
            /** @description The fences of the attempts whose output must be deleted. */
            fences?: number[];
            /** @description The SHA-256 digests of files that no run references any more. */
            digests?: string[];
            /**
             * Format: date-time
             * @description No output of these attempts is older.
             */
            earliestOutputTime?: string;
            /** @description The namespace of the files. Empty for `default`. */
            namespace?: string;
        };
        RemoveCoordinatorRequest: {
            /** @description The coordinator to remove, from ListMembers. */
            replicaId?: number;
        };
        RemoveCoordinatorResponse: Record<string, never>;
        RemoveMemberRequest: {
            /** @description The member's name or ID. */
            member?: string;
        };
        RemoveMemberResponse: Record<string, never>;
        RemoveNamespaceRequest: {
            name?: string;
        };
        RemoveNamespaceResponse: Record<string, never>;
        RemovePipelineRequest: {
            name?: string;
        };
        RemovePipelineResponse: {
            /** @description For example, that other pipelines wait for this one. */
            warnings?: string[];
        };
        RemovePoolRequest: {
            name?: string;
        };
        RemovePoolResponse: Record<string, never>;
        /** @description Set exactly one of `run_ids` and `policy`. */
        RemoveRunsRequest: {
            /** @description The runs to remove. If any of them has not ended, nothing is removed. */
            runIds?: string[];
            /** @description Selects the runs to remove. */
            policy?: components["schemas"]["RetentionPolicy"];
            /** @description Returns the selected runs without removing them. */
            dryRun?: boolean;
        };
        RemoveRunsResponse: {
            /** @description The selected runs, sorted by id. */
            runIds?: string[];
            /** @description The number of blobs that were deleted with them. */
            deletedBlobCount?: number;
            /** @description The number of their blobs that were kept because a live run may need them. */
            retainedBlobCount?: number;
            /** @description Errors that left data behind, one line each. */
            warnings?: string[];
            /** @description Whether the retained blobs are deleted automatically as soon as no live run can need them. */
            deletesRetainedBlobs?: boolean;
        };
        RemoveWorkerRequest: {
            /** @description The worker, from ListWorkers. */
            workerId?: string;
        };
        RemoveWorkerResponse: Record<string, never>;
        RenewCertificateRequest: {
            /** @description A PKCS #10 request in DER. Only its public key is used. */
            signingRequest?: string;
        };
        RenewCertificateResponse: {
            /** @description The new X.509 certificate, in PEM. */
            certificate?: string;
            /** @description The certificate of the cluster's certificate authority, in PEM. */
            caCertificate?: string;
        };
        /** @description Consecutive frames of a composite that had the same result, stored once. */
        RepeatedFrames: {
            /** @description Path of the composite. */
            composite?: string;
            /** @description The index of the first of these frames. */
            firstIndex?: number;
            /** @description The number of frames. */
            count?: number;
            /** @description One label per frame, or none at all. */
            labels?: string[];
            status?: components["schemas"]["NodeStatus"];
            /** @description The nodes of one frame; their paths are relative to it. */
            nodes?: components["schemas"]["NodeRecord"][];
        };
        /** @description A snapshot that was used until a retry or a resume replaced it. */
        ReplacedSnapshot: {
            /**
             * Format: date-time
             * @description Required. Attempts that started up to this time ran in the snapshot.
             */
            until?: string;
            /** @description The tree of the snapshot; absent if the project was not recorded. */
            snapshot?: components["schemas"]["Digest"];
            /** @description The files of the next snapshot that were last changed while an attempt was running. */
            writtenPaths?: string[];
            /** @description False if steps may also have written any other file in which the next snapshot differs. */
            hasAllWrites?: boolean;
        };
        /** @description A step of a reproduction has returned its recorded result instead of running. */
        ReplayStatus: {
            /** @description False if the original has no result for the step. */
            isRecorded?: boolean;
            /** @description Why the step might have another result if it ran. */
            changes?: string[];
            /** @description Files that the step wrote, and that later steps do not find. */
            unrestored?: string[];
        };
        ReportFailureRequest: {
            replicaId?: number;
            cause?: components["schemas"]["CoordinatorFailure"];
        };
        ReportFailureResponse: Record<string, never>;
        ReproduceRunRequest: {
            /** @description An idempotency key: 16 random bytes, unchanged if the request is repeated. */
            requestId?: string;
            /** @description The run to reproduce. */
            originalRunId?: string;
            /** @description The id of the new run. */
            runId?: string;
            /** @description If `run_id` is already in use, adds a suffix to it instead of failing. */
            runIdGenerated?: boolean;
            /** @description Also runs steps with `idempotent: false`. By default they keep their recorded results. */
            runNonIdempotent?: boolean;
            /** @description A newer pipeline and code, with the parameters of the original. Only its affected steps with `cache: true` run. Its ids are ignored. */
            changes?: components["schemas"]["SubmitRunRequest"];
            /** @description Patterns of project files that are taken from the original instead of from `changes`. */
            recordedInputs?: string[];
            /** @description Lets steps replace the results that the original has left outside the project. It is required if the original has built a partition, unless there are `changes`. */
            overwrite?: boolean;
            /** @description Patterns of the paths and outputs that are not compared. */
            ignored?: string[];
        };
        ReproduceRunResponse: {
            /** @description The id of the new run. */
            runId?: string;
            /** @description Ways in which the new run may differ from the original, one line each. */
            warnings?: string[];
        };
        /** @description A value, metric or file of a step in both runs, or the step's state if that differs. */
        ReproducedOutput: {
            step?: string;
            /** @description Such as `output rows`, `metric loss` or `file model.bin`. */
            name?: string;
            result?: components["schemas"]["ReproducedOutputResult"];
            /** @description The values of an output that differs; absent if that run has none. */
            original?: string;
            reproduced?: string;
        };
        /**
         * @description How an output compares with the original.
         * @enum {string}
         */
        ReproducedOutputResult: "REPRODUCED_OUTPUT_RESULT_UNSPECIFIED" | "REPRODUCED_OUTPUT_RESULT_SAME" | "REPRODUCED_OUTPUT_RESULT_DIFFERENT" | "REPRODUCED_OUTPUT_RESULT_VARIES";
        /** @description How a run repeats an earlier one. All of its steps are traced. */
        Reproduction: {
            originalRunId?: string;
            /** @description Required. The blob with the results that steps return instead of running. */
            recordedResults?: components["schemas"]["Digest"];
            /** @description The run has newer code, and only affected steps with `cache: true` run. */
            withChanges?: boolean;
            /** @description Steps with `idempotent: false` run, too. */
            runNonIdempotent?: boolean;
            /** @description The dot paths of the steps that were adopted, and return their recorded results. */
            adoptedSteps?: string[];
            /** @description Patterns of the paths and outputs that are not compared. */
            ignored?: string[];
        };
        /** @description Something that a reproduction could not compare or restore. */
        ReproductionCaveat: {
            /** @description The step, with `[*]` if several items have the caveat; empty for the whole run. */
            step?: string;
            /** @description `not_compared`, `contaminated`, `not_run`, `missing_input`, `other_input` or `excluded`. */
            kind?: string;
            message?: string;
            /** @description The verdict cannot be "same". */
            preventsVerification?: boolean;
        };
        /**
         * @description The conclusion from a reproduction.
         * @enum {string}
         */
        ReproductionVerdict: "REPRODUCTION_VERDICT_UNSPECIFIED" | "REPRODUCTION_VERDICT_SAME" | "REPRODUCTION_VERDICT_DIFFERENT" | "REPRODUCTION_VERDICT_NOT_VERIFIED";
        ReserveScratchRequest: {
            /** @description The lease number of the attempt. */
            fence?: number;
            /** @description The size of each file, the most important first. */
            sizes?: number[];
        };
        ReserveScratchResponse: {
            /** @description For each file, whether it may be kept. */
            granted?: boolean[];
        };
        ResolveRunRequest: {
            /** @description A run id, a unique prefix of one, `@latest` or `@failed`. `orders@2026-01-02` is the latest build of a partition, and `orders@2026-01-02,acme` that of one with a key. */
            reference?: string;
        };
        ResolveRunResponse: {
            runId?: string;
        };
        /** @description An amount of a resource: memory in bytes, GPUs, or a custom resource. */
        ResourceAmount: {
            name?: string;
            amount?: number;
        };
        /** @description What the processes of an attempt used, beside what it had requested. */
        ResourceUsage: {
            /**
             * @description In user and in kernel mode, on all CPUs together.
             * @example 1.5s
             */
            cpuTime?: string;
            /** @description The most resident memory at any time. */
            peakMemoryBytes?: number;
            /** @description In thousandths of a CPU. */
            requestedCpuMillis?: number;
            /** @description 0 without a request. After an out-of-memory failure, this is more than the step's `memory`. */
            requestedMemoryBytes?: number;
        };
        /** @description Why the results of a run should not be used. */
        ResultProblem: {
            /** @description False if the run itself was invalidated, and true if something that it was built from is out of date. */
            stale?: boolean;
            /** @description Such as `invalidated by ada: wrong rates`, or `orders 2026-10-01 has been rebuilt`. */
            reason?: string;
        };
        ResumeRunRequest: {
            /** @description An idempotency key: 16 random bytes, unchanged if the request is repeated. */
            requestId?: string;
            runId?: string;
        };
        ResumeRunResponse: Record<string, never>;
        /** @description Selects the ended runs that meet all conditions. A policy without any condition is refused. */
        RetentionPolicy: {
            /** @description Runs with one of these statuses; any status if empty. */
            statuses?: components["schemas"]["RunStatus"][];
            /** @description Runs of this pipeline: its name, or its file name with or without the extension. */
            pipeline?: string;
            /** @description Runs with this tag. */
            tag?: string;
            /**
             * Format: date-time
             * @description Runs that were submitted at or after this time.
             */
            submittedSince?: string;
            /**
             * Format: date-time
             * @description Runs that ended before this time.
             */
            endedBefore?: string;
            /** @description Keeps this many of the newest runs that match the filters above. */
            keepCount?: number;
            /** @description Keeps the newest matching runs that fit in this size, including their logs and files. With `keep_count`, the limit that keeps more runs applies. Without it, a size that would keep no run is rejected. */
            keepBytes?: number;
        };
        RetryRunRequest: {
            /** @description An idempotency key: 16 random bytes, unchanged if the request is repeated. */
            requestId?: string;
            runId?: string;
            /** @description The paths of the steps and items to rerun, instead of the failed ones. Required to retry steps while the run is in progress. */
            steps?: string[];
            /** @description Includes failed steps whose failure was handled. */
            allFailed?: boolean;
            /** @description The pipeline, parameters and context to continue with. If absent, the recorded ones are used. */
            current?: components["schemas"]["SubmitRunRequest"];
            /** @description Without `current`: a run that ran in place continues in a fresh directory with its snapshot. */
            original?: boolean;
            /** @description Successful steps keep their results even if their inputs have changed, which `steps` implies. Outdated steps with `idempotent: false` keep theirs too, instead of causing an error. */
            keepSuccessful?: boolean;
            /** @description Returns the plan without starting the retry. */
            dryRun?: boolean;
            /** @description Steps that count as succeeded without running again. The caller is recorded with them. */
            adopt?: components["schemas"]["AdoptSteps"];
            /** @description Without `current`: a run of a deployed pipeline continues with the current version. */
            latest?: boolean;
        };
        RetryRunResponse: {
            /** @description Absent if steps run again within a live run. */
            plan?: components["schemas"]["RunPlan"];
            /** @description Steps that no current worker can run, one line each. */
            warnings?: string[];
        };
        RevokeRequest: {
            /** @description The ID of a token, or the name or ID of a member. */
            name?: string;
            /** @description Revokes one worker's certificate, and the token with which it has joined. */
            workerId?: string;
            /** @description The name in a certificate of an external certificate authority, which need not have been used. */
            externalName?: string;
        };
        RevokeResponse: Record<string, never>;
        /**
         * @description What a caller is allowed to do.
         * @enum {string}
         */
        Role: "ROLE_UNSPECIFIED" | "ROLE_VIEWER" | "ROLE_SUBMITTER" | "ROLE_OPERATOR" | "ROLE_ADMIN" | "ROLE_WORKER" | "ROLE_PEER";
        RoleGrant: {
            role?: components["schemas"]["Role"];
            /** @description Empty for the whole cluster. */
            namespace?: string;
        };
        RollBackPipelineRequest: {
            name?: string;
            /** @description Defaults to the version that was active before the current one. */
            version?: number;
            /** @description Optional. 16 random bytes, the same in all retries of this call. */
            requestId?: string;
            /** @description As for `DeployPipeline`. */
            reset?: boolean;
        };
        RollBackPipelineResponse: {
            pipeline?: components["schemas"]["PipelineSummary"];
            /** @description The differences from the version that was current, one line each. */
            changes?: string[];
            /** @description Those after the current version. */
            rolledBack?: components["schemas"]["RolledBackVersion"][];
        };
        RollBackReleaseRequest: {
            /** @description The release to undo. Defaults to the latest that has not been rolled back, unless the namespace has releases of several projects. */
            number?: number;
            /** @description As for `DeployRelease`. */
            reset?: boolean;
            /** @description Optional. 16 random bytes, the same in all retries of this call. */
            requestId?: string;
        };
        RollBackReleaseResponse: {
            /** @description The release that was undone. */
            number?: number;
            /** @description The pipelines that it had changed, by name. */
            pipelines?: components["schemas"]["ReleasedPipeline"][];
            /** @description For example, that another pipeline waits for a withdrawn one. */
            warnings?: string[];
            /** @description As for `RollBackPipeline`. */
            rolledBack?: components["schemas"]["RolledBackVersion"][];
        };
        /** @description A version that was rolled back, and not adopted. What it has built, or is still building, is stale. */
        RolledBackVersion: {
            /** @description The name of the pipeline. */
            pipeline?: string;
            version?: number;
            /** @description Whether the pipeline has partitions. */
            hasPartitions?: boolean;
        };
        /** @description Whether one generation of a run counts as the data of its pipeline, and what it is built from. */
        RunBuild: {
            /** @description A run that does not count changes no partition, and triggers nothing. */
            counts?: boolean;
            /** @description Why it does not count. */
            reason?: string;
            /**
             * Format: date-time
             * @description When it left the queue.
             */
            startTime?: string;
            /** @description What it reads from other pipelines, and from earlier partitions of its own. */
            inputs?: components["schemas"]["BuildInput"][];
            /** @description The runs that had made those inputs. At most 10,000. */
            sources?: components["schemas"]["SourceBuild"][];
            /** @description The first input that was not built, was running or had failed. It makes this run stale. */
            unreadyInput?: components["schemas"]["BuildInput"];
            /** @description Internal: the number of its start among the changes to the pipelines of the namespace. */
            startStamp?: number;
            /** @description Internal: the number of its end. */
            endStamp?: number;
            /** @description Internal: the latest objects of its partition, so that a restored cluster does not take them for new. */
            objectIds?: string[];
            /** @description Internal: for a child that only repeats a build, the number of the start of the original. */
            revisionStamp?: number;
            /** @description For a run of several periods, the part of `inputs` that each of them reads, in order. */
            periodInputs?: components["schemas"]["PeriodInputs"][];
            /** @description Internal: the hash of all that its steps have returned and stored, once it has succeeded. */
            resultDigest?: components["schemas"]["Digest"];
            /** @description Internal: the `result_digest` of the removed run whose result it is to recover. */
            recoveredDigest?: components["schemas"]["Digest"];
            /** @description Internal: for a reproduction, the periods in which its original had been replaced. It makes these partitions stale. */
            overwrittenPeriods?: number[];
        };
        /** @description Everything that is recorded with a run besides its graph and its parameters. All fields are optional. A submission is refused if its context is larger than 1 MiB or has unknown fields. */
        RunContext: {
            /** @description The caller that submitted this generation of the run. Set by the coordinator; a value from the client is ignored. */
            submitter?: components["schemas"]["Submitter"];
            /** @description The client program and its version. */
            client?: string;
            /** @description The host name that the client reports. */
            clientHost?: string;
            pipelineName?: string;
            /** @description The path of the pipeline file. */
            pipelineFile?: string;
            /** @description The hash of `pipeline_file`; absent if the pipeline was not read from a file. */
            pipelineDigest?: components["schemas"]["Digest"];
            /** @description The hashes of the included pipeline files, by path. */
            nestedFiles?: {
                [key: string]: components["schemas"]["Digest"];
            };
            /** @description The path of the parameters file, if one was used. */
            parametersFile?: string;
            /** @description The path of the configuration file, if one was used. */
            configurationFile?: string;
            /** @description The parameters that the user set explicitly. They override the defaults of a changed pipeline. */
            explicitParameters?: string[];
            /** @description The `--jobs` limit of a local run. */
            jobs?: number;
            /** @description How steps are executed. */
            executor?: components["schemas"]["ExecutorConfig"];
            /** @description Where the run log is copied when the run ends. */
            runLogStore?: components["schemas"]["StoreConfig"];
            /** @description Where artifacts are copied when the run ends. */
            catalog?: components["schemas"]["StoreConfig"];
            /** @description Where secrets are looked up. */
            secrets?: components["schemas"]["SecretsConfig"];
            /** @description The experiment tracker that records the run. */
            tracker?: components["schemas"]["TrackerConfig"];
            /** @description Where notifications about the run are sent. */
            notifier?: components["schemas"]["NotifierConfig"];
            /** @description The tree of the project's files (see BlobService). Each step runs in a copy of them. Without it, steps run in the project directory. */
            codeSnapshot?: components["schemas"]["Digest"];
            /** @description The commits from which the snapshots were taken, oldest first. Each names its snapshot. */
            codeIdentities?: components["schemas"]["CodeIdentity"][];
            /** @description Snapshots that a retry or a resume has replaced, oldest first. */
            replacedSnapshots?: components["schemas"]["ReplacedSnapshot"][];
            /** @description Steps that run in a snapshot other than `code_snapshot`, by dot path. */
            stepSnapshots?: {
                [key: string]: components["schemas"]["Digest"];
            };
            /** @description The project at the submission of a run whose steps run in place. Large files have only a hash. */
            inPlaceSnapshot?: components["schemas"]["Digest"];
            /** @description The container images that the client had, by name. */
            clientImages?: {
                [key: string]: components["schemas"]["ImageDigests"];
            };
            /** @description The run whose results were reused (`--use-cached`). */
            originalRunId?: string;
            /**
             * Format: date-time
             * @description When the first generation of a retried run was submitted.
             */
            firstSubmitTime?: string;
            /**
             * Format: date-time
             * @description When the pipeline was exported to another engine, whose processes each submit part of the run.
             */
            exportTime?: string;
            /** @description Present if the run was transferred from a local directory. */
            transfer?: components["schemas"]["RunTransfer"];
            /** @description Present if the run is one failure handler or finalizer of another run. */
            precedingSteps?: components["schemas"]["PrecedingSteps"];
            /** @description Identifies the client's project: its git remote, or else its host and directory. */
            project?: string;
            /** @description Set by the coordinator: the submitter of the first generation of a retried run. */
            firstSubmitter?: components["schemas"]["Submitter"];
            /** @description The paths within the project from which `file` and `dir` parameters were read, by parameter. Code snapshots leave them out. */
            dataPaths?: {
                [key: string]: string;
            };
            /** @description Whether the run was started with `--trace`, which then also applies to its retries. */
            isTraced?: boolean;
            /**
             * Format: date-time
             * @description The time just before the files of `in_place_snapshot` were listed.
             */
            snapshotTime?: string;
            /** @description The files that `in_place_snapshot` lacks, each with the reason, or why there is no snapshot. For display. */
            snapshotGaps?: string[];
            /** @description Present if steps run in place, but in a directory that is made for this run. */
            freshDirectory?: components["schemas"]["FreshDirectory"];
            /** @description Present if the run repeats an earlier one, in order to compare the results. */
            reproduction?: components["schemas"]["Reproduction"];
            /** @description Set by the coordinator: the dot paths of the steps that this generation was told to run again. */
            rerunSteps?: string[];
            /** @description The canonical path of the client's project. */
            projectDirectory?: string;
            /** @description Present if `pipeline_file` is a Python program from which a client can load the pipeline again. */
            pythonPipeline?: components["schemas"]["PythonPipeline"];
            /** @description Set by the coordinator for a run of a deployed pipeline. */
            deployment?: components["schemas"]["RunDeployment"];
            /** @description The period that the run is for, if its pipeline has partitions. */
            partition?: components["schemas"]["Partition"];
            /**
             * Format: date-time
             * @description The time for which a schedule has started the run, however late it did.
             */
            scheduledTime?: string;
            /** @description The namespace that owns the run; empty for `default`. Set by the coordinator. */
            namespace?: string;
            /** @description Set by the coordinator: who else has caused the run, through an earlier generation, a parent run or a backfill. */
            otherInitiators?: string[];
            /** @description For a local run with `pass_env`: the names of the submitter's variables that a step gets only if it lists them. For display. */
            shellVariables?: string[];
            /** @description The directory in the project from which the run was submitted; empty for its root. The paths in the pipeline and its configuration start there. The names of files here start at the root. */
            baseDir?: string;
            /** @description Present if a Python program has submitted the run to a cluster. */
            clientPython?: components["schemas"]["ClientPython"];
            /** @description The files of its snapshots that changed in the working tree while the run was live. */
            projectEdits?: components["schemas"]["ProjectEdit"][];
            /** @description Set by the coordinator: the roots of the checkpoints that this generation must not restore, by dot path. */
            outdatedCheckpoints?: {
                [key: string]: components["schemas"]["Digest"];
            };
            /** @description The project's modules that a Python program had imported when it submitted a local run, relative to the project. Python steps import them as they are in the snapshot, even after an edit. */
            pinnedModules?: string[];
            /** @description Set by the coordinator for a new run, and kept by retries and transfers. It is part of the hash by which databases and buckets tell runs with the same ID apart. */
            uidSeed?: components["schemas"]["Digest"];
            /** @description The steps that run even if the cache has their results. This also applies to retries. */
            forcedSteps?: components["schemas"]["ForcedSteps"];
            /** @description Set by the coordinator: the parameters whose values are results of other runs. */
            references?: components["schemas"]["RunReference"][];
            /** @description Set by the coordinator: true until the targets and the values of `references` are final, which is just after the run has left the queue. No step starts before that. */
            awaitsReferences?: boolean;
            /** @description Whether the run has only one step of its pipeline, so that it is not that pipeline's result. */
            isSingleStep?: boolean;
            /** @description Internal: what the results that it has read were made from. They can make this run stale. */
            inheritedSources?: components["schemas"]["InheritedSource"][];
            /** @description If the run is one step of another run: the artifacts that the step got there. Where several contain a path, the last one counts. */
            givenArtifacts?: components["schemas"]["ArtifactRecord"][];
        };
        /** @description The deployed pipeline to which a run belongs, and what triggered the run. */
        RunDeployment: {
            /** @description The name of the pipeline. */
            pipeline?: string;
            /** @description The version that this generation of the run uses. */
            version?: number;
            trigger?: components["schemas"]["TriggerKind"];
            /** @description The runs of other pipelines whose success was a condition. */
            upstreamRuns?: string[];
            /** @description The URL of the new object that was a condition. */
            object?: string;
            /** @description The backfill that has started this generation. */
            backfill?: number;
            /** @description The idempotency key of the request. */
            idempotencyKey?: string;
            /** @description Internal: the due run that this generation fulfils. */
            ticket?: number;
            /** @description The parameters as the request that started the run gave them. */
            arguments?: {
                [key: string]: string;
            };
            /** @description The step of `type: run` that has started the run. */
            parent?: components["schemas"]["ParentRun"];
            /** @description Internal: the version of `object`, so that a restored cluster does not take it for new. */
            objectId?: string;
            /** @description Internal: present if the coordinator has started this generation for a partition. */
            plan?: components["schemas"]["BuildPlan"];
            /** @description Absent until this generation leaves the queue. */
            build?: components["schemas"]["RunBuild"];
            /** @description Internal: identifies the upstream builds and the objects from which the results of the steps are made. A run with a partition keeps or restores no step of a build with another digest. */
            inputsDigest?: components["schemas"]["Digest"];
            /** @description Internal: the version with which `arguments` were compared, if they change none of its values. */
            matchingVersion?: number;
            /** @description Internal: the partitions that its children and their children have built, in any generation. */
            childPartitions?: components["schemas"]["ChildPartition"][];
            /** @description The other versions from whose generations this one may keep steps. */
            keptVersions?: number[];
            /** @description Internal: identifies the versions that were rolled back when this generation left the queue. Cached results and checkpoints are used only by runs with the same digest. */
            rollbackDigest?: components["schemas"]["Digest"];
            /** @description Internal: for a run without a partition, the partitions whose success has triggered it. */
            triggerInputs?: components["schemas"]["BuildInput"][];
            /** @description Internal: the `start_stamp` of the first generation that has written the data of its partition. Absent if none has had the deployed parameters. A reproduction takes this from its original. */
            writeStamp?: number;
        };
        /** @description The run has ended. This is the last message. */
        RunEnded: {
            /** Format: date-time */
            time?: string;
            status?: components["schemas"]["RunStatus"];
            /** @description Why the run ended. Human-readable; may be empty. */
            reason?: string;
        };
        /** @description Says that one run was built from another. */
        RunLink: {
            /** @description The run that has used the other one. */
            runId?: string;
            /** @description The run that it has used. */
            sourceRunId?: string;
            /** @description How it has used it, for display: `parameter model`, `partition orders 2026-12-01`. */
            description?: string;
            /** @description Whether `run_id` has been removed. */
            runRemoved?: boolean;
            /** @description Whether `source_run_id` has been removed. */
            sourceRemoved?: boolean;
        };
        /** @description A batch of history entries. */
        RunLogEntries: {
            entries?: components["schemas"]["RunLogEntry"][];
        };
        /** @description An entry in the history of a run, depth first: a composite, then each frame with its content. */
        RunLogEntry: {
            node?: components["schemas"]["NodeRecord"];
            frame?: components["schemas"]["FrameRecord"];
            repeatedFrames?: components["schemas"]["RepeatedFrames"];
        };
        /** @description The initial parameters of a run, for display. */
        RunParameters: {
            /** @description At most 20, sorted by name. Files, objects and large values are short descriptions. */
            values?: components["schemas"]["NamedValue"][];
        };
        /** @description Which steps of a run or a generation run, and why. */
        RunPlan: {
            /** @description The generation that the plan is for: 0 for a new run, and one more for each retry. */
            generation?: number;
            /** @description The number of results that are reused from an earlier run or generation. */
            reusedCount?: number;
            /** @description The tasks in order of declaration. A dry run lists all of them; other calls omit tasks that are skipped or have no `reasons`. */
            steps?: components["schemas"]["PlannedStep"][];
            /** @description The number of tasks omitted from `steps`. A dry run lists at most 100,000, other calls 10. */
            omittedStepCount?: number;
            /** @description The first 10 project files that have changed since the earlier run, without those that its steps wrote. Each side is a hash, and is absent if the file does not exist. */
            changedFiles?: components["schemas"]["Difference"][];
            /** @description The number of files omitted from `changed_files`. */
            omittedFileCount?: number;
            /** @description For a dry run on a cluster: the number of workers that accept steps. */
            workerCount?: number;
            /** @description The number of tasks that keep results without a trace. They may have read `changed_files`. */
            untracedTaskCount?: number;
            /** @description An input of a reused result that could not be checked, such as a file on a worker. */
            uncheckedInput?: string;
            /** @description The first 10 of the tasks that `untraced_task_count` counts. */
            untracedTasks?: string[];
            /** @description The first 10 tasks that keep results although their code or traced files have changed, because the retry names other steps or keeps all successful ones. `reasons` has the changes. */
            editedTasks?: components["schemas"]["PlannedStep"][];
            /** @description The number of such tasks. */
            editedTaskCount?: number;
        };
        /** @description Everything about a run except its nodes. */
        RunRecord: {
            summary?: components["schemas"]["RunSummary"];
            /** @description The parameters at the start of the run. */
            initialParameters?: components["schemas"]["NamedValue"][];
            /** @description The parameters at the end of the run, including the outputs of steps. */
            finalParameters?: components["schemas"]["NamedValue"][];
            context?: components["schemas"]["RunContext"];
            /** @description The index of the run's first Raft log entry. */
            firstIndex?: number;
            /** @description The index of the run's last Raft log entry. */
            lastIndex?: number;
            /** @description What the pipeline returns, as JSON. Absent unless the run has succeeded and has a `result` of at most 1 MiB. Python objects appear as the closest JSON, and stored data as references to it. */
            resultJson?: string;
        };
        /** @description A parameter whose value is the result of another run, or of several. */
        RunReference: {
            /** @description The name of the parameter. */
            parameter?: string;
            /** @description The reference as it was given, in JSON: `{"dagmar_ref": "churn@prod"}`. */
            definition?: string;
            /** @description The runs that the value comes from. Empty if the reference has its default. */
            targets?: components["schemas"]["ReferenceTarget"][];
        };
        /**
         * @description Where a server's runs are.
         * @enum {string}
         */
        RunSource: "RUN_SOURCE_UNSPECIFIED" | "RUN_SOURCE_DIRECTORY" | "RUN_SOURCE_BUNDLE" | "RUN_SOURCE_CLUSTER";
        /** @description The run has started. */
        RunStarted: {
            /** Format: date-time */
            time?: string;
        };
        /**
         * @description State of a run: its status, refined by what is blocking it or has outdated its results.
         * @enum {string}
         */
        RunState: "RUN_STATE_UNSPECIFIED" | "RUN_STATE_RUNNING" | "RUN_STATE_PAUSED" | "RUN_STATE_AWAITING_APPROVAL" | "RUN_STATE_INTERRUPTED" | "RUN_STATE_SUCCEEDED" | "RUN_STATE_FAILED" | "RUN_STATE_CANCELLED" | "RUN_STATE_QUEUED" | "RUN_STATE_STALE";
        /**
         * @description Status of a run.
         * @enum {string}
         */
        RunStatus: "RUN_STATUS_UNSPECIFIED" | "RUN_STATUS_RUNNING" | "RUN_STATUS_SUCCEEDED" | "RUN_STATUS_FAILED" | "RUN_STATUS_CANCELLED";
        /** @description A run in a list of runs. */
        RunSummary: {
            runId?: string;
            /** @description A user-defined label for grouping runs; may be empty. */
            tag?: string;
            /** @description Name of the pipeline, or of its file. */
            pipeline?: string;
            /** @description The number of times the run was retried. */
            generation?: number;
            /** @description SHA-256 of the graph. */
            graphDigest?: string;
            status?: components["schemas"]["RunStatus"];
            /** @description Human-readable, not for parsing: who paused the run, why it ended, or why it is stale. */
            reason?: string;
            /**
             * Format: date-time
             * @description When the current generation was submitted.
             */
            submitTime?: string;
            /**
             * Format: date-time
             * @description Absent until the run has ended.
             */
            endTime?: string;
            /** @description The number of steps, by status. */
            counts?: components["schemas"]["NodeCounts"];
            /**
             * Format: date-time
             * @description For a retried run: when its first generation was submitted.
             */
            firstSubmitTime?: string;
            /** @description The status in more detail: also shows whether the run is queued, paused, interrupted, awaiting approval or stale. */
            state?: components["schemas"]["RunState"];
            /** @description The key of the partition that the run is for, such as `2026-12-01`; may be empty. */
            partition?: string;
            /** @description For a run of a deployed pipeline: its version. Otherwise 0. */
            version?: number;
            /** @description For a run of a deployed pipeline: the event that started it. */
            trigger?: components["schemas"]["TriggerKind"];
        };
        /** @description State of the generations that ran before the run was transferred to a cluster. */
        RunTransfer: {
            /** @description The checkpoints of the run's steps. The coordinator stores them separately and removes them from the context. */
            checkpoints?: components["schemas"]["Checkpoint"][];
        };
        /** @description The main process of a running attempt, as its worker sees it. */
        RunningProcess: {
            /** @description Its id on the worker. For a container or an executor plugin, that of the process that starts it. */
            pid?: number;
            /** @example 1.5s */
            elapsed?: string;
            /** @description Of all processes of the attempt. Absent in the first seconds, and if the worker cannot see them. Attempts that share a process, because of `concurrency`, each have its whole usage. */
            usage?: components["schemas"]["CurrentUsage"];
            /** @description In thousandths of a CPU. */
            requestedCpuMillis?: number;
            /** @description 0 without a request. */
            requestedMemoryBytes?: number;
            /** @description If requested: the tree of its processes, with the stacks of Python. Human-readable, not for parsing. Empty if they could not be read in time. */
            stacks?: string;
            /** @description Absent unless the attempt holds GPUs that its worker has measured. */
            gpu?: components["schemas"]["CurrentGpuUsage"];
        };
        /** @description A running attempt, or one of its ranks. */
        RunningStep: {
            /** @description The path of the step, or `STEP[RANK]`. */
            path?: string;
            attempt?: number;
            /** @description The name of its worker. */
            worker?: string;
            /** @description Absent if its process has not started or has just ended, and if the worker does not answer. */
            process?: components["schemas"]["RunningProcess"];
        };
        /** @description The files in the scratch directory of a failed step. ListArtifacts lists them under `scratch`. */
        ScratchFiles: {
            kept?: components["schemas"]["TreeRef"];
            /** @description The files that were not kept, and why, as a text for people. */
            dropped?: string;
        };
        /** @description The secret provider from the configuration file. Never contains secret values. */
        SecretsConfig: {
            /** @description The configured type, such as `dotenv`. */
            kind?: string;
            /** @description Where the provider reads secrets, such as the path of a dotenv file. */
            location?: string;
        };
        /** @description An external service. The operator of a cluster decides which ones runs may use. */
        ServiceTarget: {
            /** @description The name of a service that the operator has defined. */
            name?: string;
            url?: string;
            /** @description The environment variable that holds the URL. */
            urlVariable?: string;
            /** @description `exec:NAME`, followed by its settings as a JSON object if it has any. */
            plugin?: string;
        };
        SessionRole: {
            namespace?: string;
            role?: string;
        };
        SetAliasRequest: {
            /** @description The alias, such as `churn@prod`. */
            name?: string;
            /** @description An ended run. The alias points to its latest generation. Must be empty with `delete`. */
            runId?: string;
            /** @description The path of a step; empty for the result of the whole run. */
            step?: string;
            /** @description Selects one of several values or files. */
            output?: string;
            /** @description A note for the history of the alias, of at most 500 bytes. */
            comment?: string;
            /** @description Makes the alias point to nothing. Its history stays. */
            delete?: boolean;
        };
        SetAliasResponse: {
            /** @description The alias as it is now. */
            alias?: components["schemas"]["Alias"];
            /** @description Present if the call has moved the alias away from a run. */
            previous?: components["schemas"]["Alias"];
        };
        SetMaintenanceRequest: {
            /** @description True turns the mode on, and false turns it off. */
            enabled?: boolean;
        };
        SetMaintenanceResponse: Record<string, never>;
        SetPoolRequest: {
            name?: string;
            /** @description Required. The number of slots; with 0, no further step starts. */
            size?: number;
            /** @description How many steps may start in a period, such as `150/s` or `100/15m`. `none` removes the rate. If this is absent, the pool keeps its rate. */
            rate?: string;
        };
        SetPoolResponse: Record<string, never>;
        SetRoleRequest: {
            /** @description The member's name or ID. */
            member?: string;
            /** @description ROLE_UNSPECIFIED removes the role. */
            role?: components["schemas"]["Role"];
            /** @description As in CreateTokenRequest. A removal needs `namespaces` or `all_namespaces`. */
            namespaces?: string[];
            allNamespaces?: boolean;
        };
        SetRoleResponse: {
            /** @description The member's roles after the change. */
            roles?: components["schemas"]["RoleGrant"][];
        };
        /** @description A file that an approver should look at. */
        ShownArtifact: {
            /** @description Selects the version of the file that the step sees. It names the approval step, and is valid for as long as that step waits. */
            selector?: components["schemas"]["ArtifactSelector"];
            artifact?: components["schemas"]["Artifact"];
        };
        SignDownloadRequest: {
            /** @description The SHA-256 of the blob. */
            digest?: string;
        };
        SignDownloadResponse: {
            /** @description A GET, to which a Range header can be added. Unset if the coordinator cannot sign URLs. */
            request?: components["schemas"]["PresignedRequest"];
        };
        SignUploadRequest: {
            /** @description The SHA-256 of the blob. */
            digest?: string;
            /** @description The length of the blob in bytes. Only blobs from 256 KiB to 8 MiB get a URL. */
            size?: number;
        };
        SignUploadResponse: {
            /** @description A PUT. Unset if the blob must be sent with PutBlobs. */
            request?: components["schemas"]["PresignedRequest"];
        };
        /** @description A generation of a run from which another run was built. */
        SourceBuild: {
            /** @description The ID of that run. */
            runId?: string;
            /** @description 0 for a run that had not been retried. */
            generation?: number;
        };
        /** @description A text file of a code snapshot. */
        SourceFile: {
            /** @description Relative to the project. */
            path?: string;
            /** @description At most the first 256 KiB. */
            text?: string;
            /** @description The line at which the step's function starts, counting from 1; 0 if unknown. */
            line?: number;
            isTruncated?: boolean;
        };
        /** @description A generation of a run that was built from an invalidated run. */
        StaleRun: {
            runId?: string;
            /** @description The number of retries before this generation. */
            generation?: number;
            /** @description The name of its pipeline. */
            pipeline?: string;
            /** @description Empty if it has no partition. */
            partition?: string;
        };
        StartBrowserLoginRequest: {
            /** @description Where the browser returns to. It must be registered at the provider. */
            redirectUri?: string;
            /** @description A random text, which the client must compare with the one that the browser returns with. */
            state?: string;
            /** @description A random text, which the ID token must contain. */
            nonce?: string;
            /** @description The SHA-256 hash of a random code verifier, in base64url. */
            codeChallenge?: string;
        };
        StartBrowserLoginResponse: {
            authorizationUrl?: string;
        };
        StartDeviceLoginRequest: Record<string, never>;
        StartDeviceLoginResponse: {
            /** @description A secret for Login. */
            deviceCode?: string;
            /** @description What the user enters or confirms at the URL. */
            userCode?: string;
            verificationUrl?: string;
            /**
             * @description How long the codes are valid.
             * @example 1.5s
             */
            ttl?: string;
            /**
             * @description The time to wait before each call of Login.
             * @example 1.5s
             */
            pollInterval?: string;
        };
        StartPipelineRequest: {
            name?: string;
            /** @description Values by name. Each is read as the declared type of its parameter, like `-p name=value`. */
            parameters?: {
                [key: string]: string;
            };
            /** @description Requests with the same key start one run. Repeating it with other parameters is an error. A pipeline remembers its last 10,000 keys. */
            idempotencyKey?: string;
            /** @description Optional. 16 random bytes, the same in all retries of this call. */
            requestId?: string;
            /** @description By default it is derived from the name and the partition. */
            runId?: string;
            tag?: string;
        };
        StartPipelineResponse: {
            runId?: string;
            /** @description The version that the run uses. */
            version?: number;
            /** @description The key of the run's partition, if it has one. */
            partition?: string;
            /** @description True if an earlier request with the same idempotency key has started the run. */
            isDuplicate?: boolean;
            /** @description For example, that no worker can run a step. */
            warnings?: string[];
        };
        StateChecksum: {
            /** @description The last entry of a block. */
            index?: number;
            hash?: number;
        };
        /**
         * @description What a plan does with a task.
         * @enum {string}
         */
        StepAction: "STEP_ACTION_UNSPECIFIED" | "STEP_ACTION_RUN" | "STEP_ACTION_REUSE" | "STEP_ACTION_SKIP" | "STEP_ACTION_UNKNOWN";
        /** @description A user has adopted a failed step, which therefore counts as succeeded. */
        StepAdoption: {
            user?: string;
            reason?: string;
            /** Format: date-time */
            adoptTime?: string;
        };
        /** @description The status of a node changed. */
        StepChange: {
            /** Format: date-time */
            time?: string;
            /** @description The path of the step. */
            path?: string;
            /** @description The new status. */
            status?: components["schemas"]["NodeStatus"];
            /** @description The attempt number, starting at 1. */
            attempt?: number;
            /** @description The attempt whose end caused the change. */
            ended?: components["schemas"]["AttemptEnd"];
            /** @description A human-readable reason for `status`; may be empty. */
            reason?: string;
            /** @description The index of the Raft log entry that caused the change; 0 if it is not recorded. */
            index?: number;
            /** @description The label of the map item in which a step failed; otherwise empty. */
            item?: string;
        };
        /** @description How the results of one step differ between two runs. */
        StepDifference: {
            /** @description The path of the step. */
            path?: string;
            differences?: components["schemas"]["Difference"][];
            /** @description Why the step differs, the most relevant first. At most 50, or 3 after the first 20 steps. */
            causes?: components["schemas"]["Cause"][];
            /** @description The number of causes omitted from `causes`. */
            omittedCauseCount?: number;
            /** @description The path of the step in the left run, where a call or a streamed item can have another number. */
            leftPath?: string;
        };
        /** @description The software with which a step ran. */
        StepEnvironment: {
            /** @description The operating system and the architecture. */
            system?: string;
            /** @description The version of Python; may be empty. */
            python?: string;
            /** @description The container image with its digest; may be empty. */
            image?: string;
            /** @description The versions of Python packages, by name. */
            packages?: {
                [key: string]: string;
            };
        };
        /** @description A step that has failed. */
        StepFailure: {
            path?: string;
            /** @description The label of the map item around it; may be empty. */
            item?: string;
            /** @description How it failed, such as `exit 1` or `rejected by ann`. Human-readable, not for parsing. */
            reason?: string;
            /** @description Its last attempt, with the last lines of its output; absent if it had none. */
            attempt?: components["schemas"]["AttemptRecord"];
            /** @description The line of `attempt.last_lines` that best describes the error; may be empty. */
            errorLine?: string;
            /** @description True if the failure does not fail the run, because of `on_failure` or `allow_failures`. */
            isHandled?: boolean;
            /** @description For a step of `type: run`: the run that it has started, which has the cause. */
            childRunId?: string;
        };
        /**
         * @description What a step does.
         * @enum {string}
         */
        StepKind: "STEP_KIND_UNSPECIFIED" | "STEP_KIND_COMMAND" | "STEP_KIND_PYTHON" | "STEP_KIND_NOTEBOOK" | "STEP_KIND_APPROVAL" | "STEP_KIND_WAIT" | "STEP_KIND_RUN" | "STEP_KIND_STUB" | "STEP_KIND_MAP" | "STEP_KIND_LOOP" | "STEP_KIND_GROUP" | "STEP_KIND_FRAME" | "STEP_KIND_CALLS";
        /** @description What the run log keeps about the result of a step, besides its outputs and artifacts. */
        StepMetadata: {
            metrics?: components["schemas"]["MetricSummary"];
            /** @description The code that ran, by its type, such as `docker` for the digest of an image. */
            codeIdentities?: {
                [key: string]: string;
            };
            /** @description The SHA-256 of the blob that records what a traced step read and wrote. */
            trace?: string;
            /** @description The SHA-256 of the blob that describes the step's operating system, Python and packages in JSON. */
            environment?: string;
            cache?: components["schemas"]["CacheStatus"];
            /** @description Set if a reproduction has returned a recorded result, which also counts as a cache hit. */
            replay?: components["schemas"]["ReplayStatus"];
            adoption?: components["schemas"]["StepAdoption"];
            unstoredFiles?: components["schemas"]["UnstoredFiles"];
            /** @description Why a Python step has repeated imports: it was not forked, or its fork server lacked a package. */
            coldStart?: string;
            /** @description What a failed step inside a call has raised, for the function that waits for it. */
            exception?: string;
            globals?: components["schemas"]["GlobalHashes"];
            /** @description The races with steps that had ended before this one, errors first. */
            races?: components["schemas"]["Race"][];
            /** @description Set if the step held GPUs that its worker can measure. */
            gpu?: components["schemas"]["GpuUsage"];
            /** @description The step has looked for a GPU on a worker that has one, without having requested it. */
            hasMissedGpu?: boolean;
            changedFiles?: components["schemas"]["ChangedFiles"][];
            scratchFiles?: components["schemas"]["ScratchFiles"];
        };
        /** @description A top-level step of a run, or a nested map. */
        StepProgress: {
            name?: string;
            status?: components["schemas"]["NodeStatus"];
            /** @description The number of the current or last attempt. */
            attempt?: number;
            /** Format: date-time */
            startTime?: string;
            /** @example 1.5s */
            duration?: string;
            /** @description For a composite: the number of items, branches or iterations. */
            frameCount?: number;
            /** @description For a composite: how many of them have succeeded. */
            succeededFrameCount?: number;
            /** @description For a composite: the number of steps inside it, by status. */
            counts?: components["schemas"]["NodeCounts"];
            /** @description A human-readable reason for `status`; may be empty. */
            reason?: string;
            /** @description For a composite: how many of its frames have failed. */
            failedFrameCount?: number;
            /** @description Whether the frames are the items of a map. */
            isMap?: boolean;
            /** @description Whether the step was a cache hit. */
            isCached?: boolean;
        };
        /** @description A key of a step in a pipeline file. */
        StepSetting: {
            name?: string;
            value?: string;
        };
        /** @description A warning about a running step. It is not replayed, but the `reason` of the step keeps it. */
        StepWarning: {
            /** Format: date-time */
            time?: string;
            /** @description The path of the step. */
            path?: string;
            /** @description Human-readable. */
            message?: string;
        };
        /** @description A run log store or a catalog. */
        StoreConfig: {
            /** @description The configured type, such as `file-system`. */
            kind?: string;
            /** @description The directory or bucket URL that gets a copy when the run ends. */
            location?: string;
            /** @description The database or plugin that gets a copy when the run ends. */
            target?: components["schemas"]["ServiceTarget"];
        };
        SubmitRunRequest: {
            /** @description An idempotency key: 16 random bytes, unchanged if the request is repeated. */
            requestId?: string;
            /** @description The id of the new run. If empty, the coordinator derives one from `request_id`. */
            runId?: string;
            /** @description If `run_id` is already in use, adds a suffix to it instead of failing. */
            runIdGenerated?: boolean;
            /** @description A user-defined label for grouping runs. */
            tag?: string;
            /** @description The canonical bytes of a compiled `Graph`. Set either this or `pipeline`. */
            graph?: string;
            /** @description The initial parameters. With `graph`, the client must merge in the defaults and validate them. */
            parameters?: components["schemas"]["NamedValue"][];
            /** @description The code snapshot, the services and the origin of the run. */
            context?: components["schemas"]["RunContext"];
            /** @description A pipeline in YAML, instead of `graph`. The coordinator compiles it, and `parameters` then need only the values that differ from the defaults. */
            pipeline?: string;
            /** @description An ended run whose results are reused where nothing has changed since. */
            useCachedRunId?: string;
            /** @description The steps of a run that started elsewhere, such as in a local directory. */
            transferred?: components["schemas"]["TransferredSteps"];
            /** @description For a submission above the limit of 4 MiB: the SHA-256 of an uploaded blob that holds a `SubmitRunRequest` with its `graph`, `pipeline`, `parameters` and `transferred`. Leave those empty here. */
            blob?: string;
            /** @description With `pipeline`: the values of the variables that it lists under `pass_env`. The others are not set. They are recorded in clear text. */
            passEnv?: {
                [key: string]: string;
            };
        };
        SubmitRunResponse: {
            /** @description The id of the run, including any suffix that was added. */
            runId?: string;
            /** @description Steps that no current worker can run, one line each. They wait until a suitable worker joins. */
            warnings?: string[];
            /** @description Present with `use_cached_run_id`. */
            plan?: components["schemas"]["RunPlan"];
        };
        /** @description An authenticated caller. */
        Submitter: {
            /** @description The name in the caller's certificate, or the operating system user of a local caller. */
            name?: string;
            /** @description The role in the certificate; empty for a local caller. */
            role?: string;
        };
        /** @description A step, or a frame of a composite. */
        TimelineRow: {
            /** @description The path of the step or frame. */
            path?: string;
            /** @description The label of the item; empty for steps. */
            label?: string;
            status?: components["schemas"]["NodeStatus"];
            /** @description A human-readable reason for `status`; may be empty. */
            reason?: string;
            /**
             * Format: date-time
             * @description When all its dependencies had ended. Absent if it is still waiting for them, or never ran.
             */
            readyTime?: string;
            /**
             * Format: date-time
             * @description The start of its latest attempt. For a composite or a frame, the earliest start inside it.
             */
            startTime?: string;
            /**
             * Format: date-time
             * @description The latest end of its attempts, including nested ones.
             */
            endTime?: string;
            attempts?: components["schemas"]["AttemptRecord"][];
            outputs?: components["schemas"]["NamedValue"][];
            /** @description For a composite: the number of items, branches or iterations. */
            frameCount?: number;
            /** @description The number of steps inside a composite or a frame, by status. */
            counts?: components["schemas"]["NodeCounts"];
            /** @description The number of cache hits inside the row; for a task, 1 if it was a hit. */
            cachedCount?: number;
            /** @description Whether the row is on the critical path: the chain of steps that has determined the duration of the run so far. */
            isCritical?: boolean;
            kind?: components["schemas"]["StepKind"];
            metadata?: components["schemas"]["StepMetadata"];
            artifacts?: components["schemas"]["ArtifactRecord"][];
        };
        TokenSummary: {
            id?: string;
            /** @description `join`, `api` or `session`. */
            kind?: string;
            creator?: string;
            /** Format: date-time */
            expireTime?: string;
            /** @description How many machines have joined with a join token. */
            useCount?: number;
            /** @description Zero unless this is a join token. */
            maxUses?: number;
            revoked?: boolean;
        };
        /** @description An MLflow tracking server. */
        TrackerConfig: {
            /** @description Required. The tracking server. */
            target?: components["schemas"]["ServiceTarget"];
            /** @description Enables MLflow autologging. */
            autolog?: boolean;
            /** @description The MLflow run that was opened last, at the start of a generation. A client may name one that it has created, which is ignored for a named tracker. */
            mlflowRunId?: string;
            /** @description Set by the coordinator: the tag `dagmar.key` of the MLflow runs of all generations. */
            runKey?: string;
            /** @description Set by the coordinator: the environment variables through which steps find the MLflow run. */
            variables?: {
                [key: string]: string;
            };
        };
        TransferLeadershipRequest: {
            /** @description The new leader, from ListMembers. Must be a reachable voter. */
            replicaId?: number;
        };
        TransferLeadershipResponse: Record<string, never>;
        /** @description Steps that keep their results, and the earlier attempts of the others. */
        TransferredSteps: {
            /** @description The generation in which the run continues; 0 for a new run. */
            generation?: number;
            steps?: components["schemas"]["NodeRecord"][];
            /** @description The calls and streamed items that those steps are in. */
            addedFrames?: components["schemas"]["FrameRecord"][];
        };
        /** @description A directory in the catalog. */
        TreeRef: {
            /** @description The SHA-256 of the blob that lists its entries. */
            root?: string;
            /** @description The hash of its names and contents. */
            hash?: string;
            fileCount?: number;
            /** @description The total size of its files in bytes. */
            size?: number;
        };
        /**
         * @description The event that started a run. Of several conditions, it is the last that came to hold.
         * @enum {string}
         */
        TriggerKind: "TRIGGER_KIND_UNSPECIFIED" | "TRIGGER_KIND_MANUAL" | "TRIGGER_KIND_SCHEDULE" | "TRIGGER_KIND_SUCCESS" | "TRIGGER_KIND_OBJECT" | "TRIGGER_KIND_BACKFILL" | "TRIGGER_KIND_PARENT";
        /** @description A step whose standard output or metrics could not be compared. */
        UncomparedLog: {
            /** @description The path of the step. */
            step?: string;
            /** @description A human-readable reason, such as `stdout, because a log is truncated`. */
            reason?: string;
        };
        /** @description A period with deliveries that were given up because too many were waiting, or of which a restored backup knows nothing. Its runs are listed again when there is room. */
        UnlistedDeliveries: {
            /**
             * Format: date-time
             * @description When the first of these runs ended.
             */
            firstEndTime?: string;
            /**
             * Format: date-time
             * @description When the last of these runs ended.
             */
            lastEndTime?: string;
        };
        /** @description One of UnstoredFiles. */
        UnstoredFile: {
            /** @description Relative to the directory of the step. */
            path?: string;
            size?: number;
        };
        /** @description The files that a step wrote in its workspace and did not store. */
        UnstoredFiles: {
            /** @description A few of the files, the largest first. */
            largest?: components["schemas"]["UnstoredFile"][];
            count?: number;
        };
        UpdateBackfillRequest: {
            id?: number;
            /** @description Running, paused or cancelled. Cancelling also cancels the backfill's active runs. */
            state?: components["schemas"]["BackfillState"];
        };
        UpdateBackfillResponse: {
            backfill?: components["schemas"]["Backfill"];
        };
        UpdateNamespaceRequest: {
            name?: string;
            settings?: components["schemas"]["NamespaceChanges"];
        };
        UpdateNamespaceResponse: Record<string, never>;
        WatchRunRequest: {
            runId?: string;
            /** @description Sends every change of every node. By default only the ends of steps are sent, and within maps only those that did not succeed. */
            allChanges?: boolean;
            /** @description Resumes a stream: first replays the changes from this log index on. Pass the highest `index` received so far. One log entry can cause several changes, so some may be duplicates. */
            afterIndex?: number;
        };
        WatchRunResponse: {
            started?: components["schemas"]["RunStarted"];
            step?: components["schemas"]["StepChange"];
            missed?: components["schemas"]["ChangesMissed"];
            ended?: components["schemas"]["RunEnded"];
            warning?: components["schemas"]["StepWarning"];
        };
        /** @description A namespace gives a worker only the steps that fit on no other, because its steps keep failing there. */
        WorkerExclusion: {
            namespace?: string;
            /** @description The number of failures in a row. */
            failureCount?: number;
            /** @description The step that has failed last, and its error. */
            latestError?: string;
            /**
             * @description The time after which the worker gets one step as a test; zero if it gets the next one.
             * @example 1.5s
             */
            timeUntilTest?: string;
        };
        /** @enum {string} */
        WorkerStatus: "WORKER_STATUS_UNSPECIFIED" | "WORKER_STATUS_READY" | "WORKER_STATUS_DISCONNECTED" | "WORKER_STATUS_LOST" | "WORKER_STATUS_UNHEALTHY";
        /** @description A worker's status, capacity and current load. */
        WorkerSummary: {
            /** @description 16 bytes, generated once and stored in the worker's data directory. */
            workerId?: string;
            /** @description The name given when the worker was started. Not necessarily unique. */
            name?: string;
            status?: components["schemas"]["WorkerStatus"];
            /** @example 1.5s */
            timeSinceContact?: string;
            /** @description A draining worker gets no new steps. */
            draining?: boolean;
            /** @description The worker's CPUs, in thousandths. */
            cpuMillis?: number;
            /** @description The CPUs allocated to steps, in thousandths. */
            cpuMillisUsed?: number;
            /** @description Memory in bytes, GPUs, and custom resources. */
            resources?: components["schemas"]["ResourceAmount"][];
            /** @description The part of `resources` that is allocated to steps. */
            resourcesUsed?: components["schemas"]["ResourceAmount"][];
            labels?: components["schemas"]["Label"][];
            /** @description The number of steps that are running or queued on the worker. */
            leaseCount?: number;
            /** @description The worker's version of Dagmar. */
            binaryVersion?: string;
            /**
             * @description The time until its host's job scheduler terminates the worker; absent if unknown.
             * @example 1.5s
             */
            remainingLifetime?: string;
            /** @description Why the worker accepts no steps; set with WORKER_STATUS_UNHEALTHY. */
            unhealthyReason?: string;
            /**
             * @description The time without contact after which its steps run elsewhere.
             * @example 1.5s
             */
            lostAfter?: string;
            /** @description How it enforces the limits of steps. */
            enforcement?: components["schemas"]["Enforcement"];
            /** @description Those of the caller's namespaces to which the worker is dedicated; empty if it serves all. */
            namespaces?: string[];
            /** @description Those of the caller's namespaces whose steps keep failing on the worker. */
            exclusions?: components["schemas"]["WorkerExclusion"][];
            /** @description What its steps really use. Absent unless it was requested, and the worker has answered. */
            usage?: components["schemas"]["CurrentUsage"];
        };
        /** @description Sums over all workers that the caller may see, whatever the filters and the page. */
        WorkerTotals: {
            workerCount?: number;
            /** @description Workers that are connected, healthy and not draining. */
            readyCount?: number;
            /** @description Workers that are unhealthy, disconnected or lost. */
            unavailableCount?: number;
            /** @description The CPUs of the workers that are not lost, in thousandths. */
            cpuMillis?: number;
            /** @description The part of them that is allocated to steps. */
            cpuMillisUsed?: number;
        };
    };
    responses: never;
    parameters: never;
    requestBodies: never;
    headers: never;
    pathItems: never;
}
export type AddLearnerRequest = components['schemas']['AddLearnerRequest'];
export type AddLearnerResponse = components['schemas']['AddLearnerResponse'];
export type AddedFrame = components['schemas']['AddedFrame'];
export type AdoptRequest = components['schemas']['AdoptRequest'];
export type AdoptResponse = components['schemas']['AdoptResponse'];
export type AdoptSteps = components['schemas']['AdoptSteps'];
export type Adoption = components['schemas']['Adoption'];
export type Alias = components['schemas']['Alias'];
export type AllowedLabels = components['schemas']['AllowedLabels'];
export type AppendAuditRecordsRequest = components['schemas']['AppendAuditRecordsRequest'];
export type AppendAuditRecordsResponse = components['schemas']['AppendAuditRecordsResponse'];
export type ApprovalDecision = components['schemas']['ApprovalDecision'];
export type ApprovalPrompt = components['schemas']['ApprovalPrompt'];
export type ApproveStepRequest = components['schemas']['ApproveStepRequest'];
export type ApproveStepResponse = components['schemas']['ApproveStepResponse'];
export type Artifact = components['schemas']['Artifact'];
export type ArtifactKind = components['schemas']['ArtifactKind'];
export type ArtifactRecord = components['schemas']['ArtifactRecord'];
export type ArtifactSelector = components['schemas']['ArtifactSelector'];
export type AttemptEnd = components['schemas']['AttemptEnd'];
export type AttemptMetrics = components['schemas']['AttemptMetrics'];
export type AttemptRecord = components['schemas']['AttemptRecord'];
export type AttemptStatus = components['schemas']['AttemptStatus'];
export type AttentionItem = components['schemas']['AttentionItem'];
export type AttentionKind = components['schemas']['AttentionKind'];
export type AuditOutcome = components['schemas']['AuditOutcome'];
export type AuditRecord = components['schemas']['AuditRecord'];
export type AuthorizationCode = components['schemas']['AuthorizationCode'];
export type Backfill = components['schemas']['Backfill'];
export type BackfillFailures = components['schemas']['BackfillFailures'];
export type BackfillFilter = components['schemas']['BackfillFilter'];
export type BackfillState = components['schemas']['BackfillState'];
export type BlobChunk = components['schemas']['BlobChunk'];
export type BlobRange = components['schemas']['BlobRange'];
export type BuildInput = components['schemas']['BuildInput'];
export type BuildPlan = components['schemas']['BuildPlan'];
export type CacheHit = components['schemas']['CacheHit'];
export type CacheLookup = components['schemas']['CacheLookup'];
export type CacheMiss = components['schemas']['CacheMiss'];
export type CacheStatus = components['schemas']['CacheStatus'];
export type CallRecord = components['schemas']['CallRecord'];
export type CancelRunRequest = components['schemas']['CancelRunRequest'];
export type CancelRunResponse = components['schemas']['CancelRunResponse'];
export type Cause = components['schemas']['Cause'];
export type CauseKind = components['schemas']['CauseKind'];
export type ChangedFiles = components['schemas']['ChangedFiles'];
export type ChangesMissed = components['schemas']['ChangesMissed'];
export type Checkpoint = components['schemas']['Checkpoint'];
export type ChildPartition = components['schemas']['ChildPartition'];
export type ClientPython = components['schemas']['ClientPython'];
export type CodeIdentity = components['schemas']['CodeIdentity'];
export type CollectGarbageRequest = components['schemas']['CollectGarbageRequest'];
export type CollectGarbageResponse = components['schemas']['CollectGarbageResponse'];
export type Coordinator = components['schemas']['Coordinator'];
export type CoordinatorFailure = components['schemas']['CoordinatorFailure'];
export type CreateArtifactUrlRequest = components['schemas']['CreateArtifactUrlRequest'];
export type CreateArtifactUrlResponse = components['schemas']['CreateArtifactUrlResponse'];
export type CreateBackfillRequest = components['schemas']['CreateBackfillRequest'];
export type CreateBackfillResponse = components['schemas']['CreateBackfillResponse'];
export type CreateNamespaceRequest = components['schemas']['CreateNamespaceRequest'];
export type CreateNamespaceResponse = components['schemas']['CreateNamespaceResponse'];
export type CreateTokenRequest = components['schemas']['CreateTokenRequest'];
export type CreateTokenResponse = components['schemas']['CreateTokenResponse'];
export type CurrentGpuUsage = components['schemas']['CurrentGpuUsage'];
export type CurrentUsage = components['schemas']['CurrentUsage'];
export type DeliverRunsRequest = components['schemas']['DeliverRunsRequest'];
export type DeliverRunsResponse = components['schemas']['DeliverRunsResponse'];
export type Delivery = components['schemas']['Delivery'];
export type DeployPipelineRequest = components['schemas']['DeployPipelineRequest'];
export type DeployPipelineResponse = components['schemas']['DeployPipelineResponse'];
export type DeployReleaseRequest = components['schemas']['DeployReleaseRequest'];
export type DeployReleaseResponse = components['schemas']['DeployReleaseResponse'];
export type DiagramEdge = components['schemas']['DiagramEdge'];
export type DiagramNode = components['schemas']['DiagramNode'];
export type DiffPipelineVersionsRequest = components['schemas']['DiffPipelineVersionsRequest'];
export type DiffPipelineVersionsResponse = components['schemas']['DiffPipelineVersionsResponse'];
export type DiffRunsRequest = components['schemas']['DiffRunsRequest'];
export type DiffRunsResponse = components['schemas']['DiffRunsResponse'];
export type Difference = components['schemas']['Difference'];
export type Digest = components['schemas']['Digest'];
export type DirectoryRecord = components['schemas']['DirectoryRecord'];
export type DiscardCorruptBlobRequest = components['schemas']['DiscardCorruptBlobRequest'];
export type DiscardCorruptBlobResponse = components['schemas']['DiscardCorruptBlobResponse'];
export type DrainWorkerRequest = components['schemas']['DrainWorkerRequest'];
export type DrainWorkerResponse = components['schemas']['DrainWorkerResponse'];
export type EdgeKind = components['schemas']['EdgeKind'];
export type Enforcement = components['schemas']['Enforcement'];
export type Error = components['schemas']['Error'];
export type EstimateEndTimeRequest = components['schemas']['EstimateEndTimeRequest'];
export type EstimateEndTimeResponse = components['schemas']['EstimateEndTimeResponse'];
export type ExecutorConfig = components['schemas']['ExecutorConfig'];
export type ExitReason = components['schemas']['ExitReason'];
export type ExplainRunRequest = components['schemas']['ExplainRunRequest'];
export type ExplainRunResponse = components['schemas']['ExplainRunResponse'];
export type Explanation = components['schemas']['Explanation'];
export type FileVersion = components['schemas']['FileVersion'];
export type FindMissingBlobsRequest = components['schemas']['FindMissingBlobsRequest'];
export type FindMissingBlobsResponse = components['schemas']['FindMissingBlobsResponse'];
export type FindMissingChunksRequest = components['schemas']['FindMissingChunksRequest'];
export type FindMissingChunksResponse = components['schemas']['FindMissingChunksResponse'];
export type ForcedSteps = components['schemas']['ForcedSteps'];
export type FrameRecord = components['schemas']['FrameRecord'];
export type FreshDirectory = components['schemas']['FreshDirectory'];
export type GetArtifactRequest = components['schemas']['GetArtifactRequest'];
export type GetArtifactResponse = components['schemas']['GetArtifactResponse'];
export type GetBackupRequest = components['schemas']['GetBackupRequest'];
export type GetBackupResponse = components['schemas']['GetBackupResponse'];
export type GetBlobsRequest = components['schemas']['GetBlobsRequest'];
export type GetCacheEntryRequest = components['schemas']['GetCacheEntryRequest'];
export type GetCacheEntryResponse = components['schemas']['GetCacheEntryResponse'];
export type GetCacheSaltRequest = components['schemas']['GetCacheSaltRequest'];
export type GetCacheSaltResponse = components['schemas']['GetCacheSaltResponse'];
export type GetCallerRequest = components['schemas']['GetCallerRequest'];
export type GetCallerResponse = components['schemas']['GetCallerResponse'];
export type GetCheckpointRequest = components['schemas']['GetCheckpointRequest'];
export type GetCheckpointResponse = components['schemas']['GetCheckpointResponse'];
export type GetDiagramRequest = components['schemas']['GetDiagramRequest'];
export type GetDiagramResponse = components['schemas']['GetDiagramResponse'];
export type GetHealthRequest = components['schemas']['GetHealthRequest'];
export type GetHealthResponse = components['schemas']['GetHealthResponse'];
export type GetLineageRequest = components['schemas']['GetLineageRequest'];
export type GetLineageResponse = components['schemas']['GetLineageResponse'];
export type GetLoginOptionsRequest = components['schemas']['GetLoginOptionsRequest'];
export type GetLoginOptionsResponse = components['schemas']['GetLoginOptionsResponse'];
export type GetMaintenanceRequest = components['schemas']['GetMaintenanceRequest'];
export type GetMaintenanceResponse = components['schemas']['GetMaintenanceResponse'];
export type GetMetricsRequest = components['schemas']['GetMetricsRequest'];
export type GetMetricsResponse = components['schemas']['GetMetricsResponse'];
export type GetNextRemovalRequest = components['schemas']['GetNextRemovalRequest'];
export type GetPipelineRequest = components['schemas']['GetPipelineRequest'];
export type GetPipelineResponse = components['schemas']['GetPipelineResponse'];
export type GetProgressRequest = components['schemas']['GetProgressRequest'];
export type GetProgressResponse = components['schemas']['GetProgressResponse'];
export type GetQueueRequest = components['schemas']['GetQueueRequest'];
export type GetQueueResponse = components['schemas']['GetQueueResponse'];
export type GetReproductionReportRequest = components['schemas']['GetReproductionReportRequest'];
export type GetReproductionReportResponse = components['schemas']['GetReproductionReportResponse'];
export type GetResultStatusRequest = components['schemas']['GetResultStatusRequest'];
export type GetResultStatusResponse = components['schemas']['GetResultStatusResponse'];
export type GetRunLogRequest = components['schemas']['GetRunLogRequest'];
export type GetRunLogResponse = components['schemas']['GetRunLogResponse'];
export type GetRunRequest = components['schemas']['GetRunRequest'];
export type GetRunResponse = components['schemas']['GetRunResponse'];
export type GetRunSizesRequest = components['schemas']['GetRunSizesRequest'];
export type GetRunSizesResponse = components['schemas']['GetRunSizesResponse'];
export type GetSessionRequest = components['schemas']['GetSessionRequest'];
export type GetSessionResponse = components['schemas']['GetSessionResponse'];
export type GetStatusRequest = components['schemas']['GetStatusRequest'];
export type GetStatusResponse = components['schemas']['GetStatusResponse'];
export type GetStepRequest = components['schemas']['GetStepRequest'];
export type GetStepResponse = components['schemas']['GetStepResponse'];
export type GetStoreRequest = components['schemas']['GetStoreRequest'];
export type GetStoreResponse = components['schemas']['GetStoreResponse'];
export type GetTimelineRequest = components['schemas']['GetTimelineRequest'];
export type GetTimelineResponse = components['schemas']['GetTimelineResponse'];
export type GetTransferOptionsRequest = components['schemas']['GetTransferOptionsRequest'];
export type GetTransferOptionsResponse = components['schemas']['GetTransferOptionsResponse'];
export type GlobalHashes = components['schemas']['GlobalHashes'];
export type GpuUsage = components['schemas']['GpuUsage'];
export type HandshakeRequest = components['schemas']['HandshakeRequest'];
export type HandshakeResponse = components['schemas']['HandshakeResponse'];
export type HealthCheck = components['schemas']['HealthCheck'];
export type HoldPinsRequest = components['schemas']['HoldPinsRequest'];
export type HoldPinsResponse = components['schemas']['HoldPinsResponse'];
export type ImageDigests = components['schemas']['ImageDigests'];
export type InheritedSource = components['schemas']['InheritedSource'];
export type InheritedSourceKind = components['schemas']['InheritedSourceKind'];
export type InvalidateRunRequest = components['schemas']['InvalidateRunRequest'];
export type InvalidateRunResponse = components['schemas']['InvalidateRunResponse'];
export type Item = components['schemas']['Item'];
export type ItemRecord = components['schemas']['ItemRecord'];
export type JoinRequest = components['schemas']['JoinRequest'];
export type JoinResponse = components['schemas']['JoinResponse'];
export type KeyedCacheEntry = components['schemas']['KeyedCacheEntry'];
export type Label = components['schemas']['Label'];
export type LastMetricValue = components['schemas']['LastMetricValue'];
export type LineageItem = components['schemas']['LineageItem'];
export type LineageItemKind = components['schemas']['LineageItemKind'];
export type LineageStep = components['schemas']['LineageStep'];
export type ListAliasesRequest = components['schemas']['ListAliasesRequest'];
export type ListAliasesResponse = components['schemas']['ListAliasesResponse'];
export type ListArtifactsRequest = components['schemas']['ListArtifactsRequest'];
export type ListArtifactsResponse = components['schemas']['ListArtifactsResponse'];
export type ListAttentionItemsRequest = components['schemas']['ListAttentionItemsRequest'];
export type ListAttentionItemsResponse = components['schemas']['ListAttentionItemsResponse'];
export type ListAuditRecordsRequest = components['schemas']['ListAuditRecordsRequest'];
export type ListAuditRecordsResponse = components['schemas']['ListAuditRecordsResponse'];
export type ListBackfillsRequest = components['schemas']['ListBackfillsRequest'];
export type ListBackfillsResponse = components['schemas']['ListBackfillsResponse'];
export type ListDeliveriesRequest = components['schemas']['ListDeliveriesRequest'];
export type ListDeliveriesResponse = components['schemas']['ListDeliveriesResponse'];
export type ListFailuresRequest = components['schemas']['ListFailuresRequest'];
export type ListFailuresResponse = components['schemas']['ListFailuresResponse'];
export type ListIdentitiesRequest = components['schemas']['ListIdentitiesRequest'];
export type ListIdentitiesResponse = components['schemas']['ListIdentitiesResponse'];
export type ListItemsRequest = components['schemas']['ListItemsRequest'];
export type ListItemsResponse = components['schemas']['ListItemsResponse'];
export type ListMembersRequest = components['schemas']['ListMembersRequest'];
export type ListMembersResponse = components['schemas']['ListMembersResponse'];
export type ListNamespacesRequest = components['schemas']['ListNamespacesRequest'];
export type ListNamespacesResponse = components['schemas']['ListNamespacesResponse'];
export type ListPipelineOverviewsRequest = components['schemas']['ListPipelineOverviewsRequest'];
export type ListPipelineOverviewsResponse = components['schemas']['ListPipelineOverviewsResponse'];
export type ListPipelinesRequest = components['schemas']['ListPipelinesRequest'];
export type ListPipelinesResponse = components['schemas']['ListPipelinesResponse'];
export type ListPoolsRequest = components['schemas']['ListPoolsRequest'];
export type ListPoolsResponse = components['schemas']['ListPoolsResponse'];
export type ListReleasesRequest = components['schemas']['ListReleasesRequest'];
export type ListReleasesResponse = components['schemas']['ListReleasesResponse'];
export type ListRunningStepsRequest = components['schemas']['ListRunningStepsRequest'];
export type ListRunningStepsResponse = components['schemas']['ListRunningStepsResponse'];
export type ListRunsRequest = components['schemas']['ListRunsRequest'];
export type ListRunsResponse = components['schemas']['ListRunsResponse'];
export type ListWorkersRequest = components['schemas']['ListWorkersRequest'];
export type ListWorkersResponse = components['schemas']['ListWorkersResponse'];
export type LogEnd = components['schemas']['LogEnd'];
export type LogRange = components['schemas']['LogRange'];
export type LoginRequest = components['schemas']['LoginRequest'];
export type LoginResponse = components['schemas']['LoginResponse'];
export type LoginSession = components['schemas']['LoginSession'];
export type LogoutRequest = components['schemas']['LogoutRequest'];
export type LogoutResponse = components['schemas']['LogoutResponse'];
export type MemberSummary = components['schemas']['MemberSummary'];
export type Metric = components['schemas']['Metric'];
export type MetricPoint = components['schemas']['MetricPoint'];
export type MetricSummary = components['schemas']['MetricSummary'];
export type MissingResults = components['schemas']['MissingResults'];
export type NamedValue = components['schemas']['NamedValue'];
export type NamespaceChanges = components['schemas']['NamespaceChanges'];
export type NamespaceQuota = components['schemas']['NamespaceQuota'];
export type NamespaceSummary = components['schemas']['NamespaceSummary'];
export type NamespaceUsage = components['schemas']['NamespaceUsage'];
export type NodeCounts = components['schemas']['NodeCounts'];
export type NodeRecord = components['schemas']['NodeRecord'];
export type NodeStatus = components['schemas']['NodeStatus'];
export type NotifierConfig = components['schemas']['NotifierConfig'];
export type OpenRun = components['schemas']['OpenRun'];
export type PackLocation = components['schemas']['PackLocation'];
export type Parameter = components['schemas']['Parameter'];
export type ParameterKind = components['schemas']['ParameterKind'];
export type ParentRun = components['schemas']['ParentRun'];
export type Partition = components['schemas']['Partition'];
export type PartitionCounts = components['schemas']['PartitionCounts'];
export type PartitionSpan = components['schemas']['PartitionSpan'];
export type PartitionState = components['schemas']['PartitionState'];
export type PartitionStatus = components['schemas']['PartitionStatus'];
export type PausePipelineRequest = components['schemas']['PausePipelineRequest'];
export type PausePipelineResponse = components['schemas']['PausePipelineResponse'];
export type PauseRunRequest = components['schemas']['PauseRunRequest'];
export type PauseRunResponse = components['schemas']['PauseRunResponse'];
export type PeerAddress = components['schemas']['PeerAddress'];
export type PendingLogin = components['schemas']['PendingLogin'];
export type PeriodInputs = components['schemas']['PeriodInputs'];
export type PinBlobsRequest = components['schemas']['PinBlobsRequest'];
export type PinBlobsResponse = components['schemas']['PinBlobsResponse'];
export type PinOwner = components['schemas']['PinOwner'];
export type PipelineOverview = components['schemas']['PipelineOverview'];
export type PipelineRun = components['schemas']['PipelineRun'];
export type PipelineSummary = components['schemas']['PipelineSummary'];
export type PipelineVersion = components['schemas']['PipelineVersion'];
export type PlanRunRequest = components['schemas']['PlanRunRequest'];
export type PlanRunResponse = components['schemas']['PlanRunResponse'];
export type PlannedStep = components['schemas']['PlannedStep'];
export type Pool = components['schemas']['Pool'];
export type PrecedingSteps = components['schemas']['PrecedingSteps'];
export type PrefetchCacheEntriesRequest = components['schemas']['PrefetchCacheEntriesRequest'];
export type PrefetchCacheEntriesResponse = components['schemas']['PrefetchCacheEntriesResponse'];
export type PresignedRequest = components['schemas']['PresignedRequest'];
export type ProbeStoreRequest = components['schemas']['ProbeStoreRequest'];
export type ProbeStoreResponse = components['schemas']['ProbeStoreResponse'];
export type ProjectEdit = components['schemas']['ProjectEdit'];
export type PutCacheEntriesRequest = components['schemas']['PutCacheEntriesRequest'];
export type PutCacheEntriesResponse = components['schemas']['PutCacheEntriesResponse'];
export type PutCheckpointRequest = components['schemas']['PutCheckpointRequest'];
export type PutCheckpointResponse = components['schemas']['PutCheckpointResponse'];
export type PythonPipeline = components['schemas']['PythonPipeline'];
export type QueuedSteps = components['schemas']['QueuedSteps'];
export type QuotaLimit = components['schemas']['QuotaLimit'];
export type Race = components['schemas']['Race'];
export type RankRecord = components['schemas']['RankRecord'];
export type ReadArtifactRequest = components['schemas']['ReadArtifactRequest'];
export type ReadArtifactResponse = components['schemas']['ReadArtifactResponse'];
export type ReadBlobRequest = components['schemas']['ReadBlobRequest'];
export type ReadBlobResponse = components['schemas']['ReadBlobResponse'];
export type ReadLogsRequest = components['schemas']['ReadLogsRequest'];
export type ReadLogsResponse = components['schemas']['ReadLogsResponse'];
export type ReferenceTarget = components['schemas']['ReferenceTarget'];
export type RegisterFilesRequest = components['schemas']['RegisterFilesRequest'];
export type RegisterFilesResponse = components['schemas']['RegisterFilesResponse'];
export type Release = components['schemas']['Release'];
export type ReleaseSubmission = components['schemas']['ReleaseSubmission'];
export type ReleasedPipeline = components['schemas']['ReleasedPipeline'];
export type Relevance = components['schemas']['Relevance'];
export type Removal = components['schemas']['Removal'];
export type RemoveCoordinatorRequest = components['schemas']['RemoveCoordinatorRequest'];
export type RemoveCoordinatorResponse = components['schemas']['RemoveCoordinatorResponse'];
export type RemoveMemberRequest = components['schemas']['RemoveMemberRequest'];
export type RemoveMemberResponse = components['schemas']['RemoveMemberResponse'];
export type RemoveNamespaceRequest = components['schemas']['RemoveNamespaceRequest'];
export type RemoveNamespaceResponse = components['schemas']['RemoveNamespaceResponse'];
export type RemovePipelineRequest = components['schemas']['RemovePipelineRequest'];
export type RemovePipelineResponse = components['schemas']['RemovePipelineResponse'];
export type RemovePoolRequest = components['schemas']['RemovePoolRequest'];
export type RemovePoolResponse = components['schemas']['RemovePoolResponse'];
export type RemoveRunsRequest = components['schemas']['RemoveRunsRequest'];
export type RemoveRunsResponse = components['schemas']['RemoveRunsResponse'];
export type RemoveWorkerRequest = components['schemas']['RemoveWorkerRequest'];
export type RemoveWorkerResponse = components['schemas']['RemoveWorkerResponse'];
export type RenewCertificateRequest = components['schemas']['RenewCertificateRequest'];
export type RenewCertificateResponse = components['schemas']['RenewCertificateResponse'];
export type RepeatedFrames = components['schemas']['RepeatedFrames'];
export type ReplacedSnapshot = components['schemas']['ReplacedSnapshot'];
export type ReplayStatus = components['schemas']['ReplayStatus'];
export type ReportFailureRequest = components['schemas']['ReportFailureRequest'];
export type ReportFailureResponse = components['schemas']['ReportFailureResponse'];
export type ReproduceRunRequest = components['schemas']['ReproduceRunRequest'];
export type ReproduceRunResponse = components['schemas']['ReproduceRunResponse'];
export type ReproducedOutput = components['schemas']['ReproducedOutput'];
export type ReproducedOutputResult = components['schemas']['ReproducedOutputResult'];
export type Reproduction = components['schemas']['Reproduction'];
export type ReproductionCaveat = components['schemas']['ReproductionCaveat'];
export type ReproductionVerdict = components['schemas']['ReproductionVerdict'];
export type ReserveScratchRequest = components['schemas']['ReserveScratchRequest'];
export type ReserveScratchResponse = components['schemas']['ReserveScratchResponse'];
export type ResolveRunRequest = components['schemas']['ResolveRunRequest'];
export type ResolveRunResponse = components['schemas']['ResolveRunResponse'];
export type ResourceAmount = components['schemas']['ResourceAmount'];
export type ResourceUsage = components['schemas']['ResourceUsage'];
export type ResultProblem = components['schemas']['ResultProblem'];
export type ResumeRunRequest = components['schemas']['ResumeRunRequest'];
export type ResumeRunResponse = components['schemas']['ResumeRunResponse'];
export type RetentionPolicy = components['schemas']['RetentionPolicy'];
export type RetryRunRequest = components['schemas']['RetryRunRequest'];
export type RetryRunResponse = components['schemas']['RetryRunResponse'];
export type RevokeRequest = components['schemas']['RevokeRequest'];
export type RevokeResponse = components['schemas']['RevokeResponse'];
export type Role = components['schemas']['Role'];
export type RoleGrant = components['schemas']['RoleGrant'];
export type RollBackPipelineRequest = components['schemas']['RollBackPipelineRequest'];
export type RollBackPipelineResponse = components['schemas']['RollBackPipelineResponse'];
export type RollBackReleaseRequest = components['schemas']['RollBackReleaseRequest'];
export type RollBackReleaseResponse = components['schemas']['RollBackReleaseResponse'];
export type RolledBackVersion = components['schemas']['RolledBackVersion'];
export type RunBuild = components['schemas']['RunBuild'];
export type RunContext = components['schemas']['RunContext'];
export type RunDeployment = components['schemas']['RunDeployment'];
export type RunEnded = components['schemas']['RunEnded'];
export type RunLink = components['schemas']['RunLink'];
export type RunLogEntries = components['schemas']['RunLogEntries'];
export type RunLogEntry = components['schemas']['RunLogEntry'];
export type RunParameters = components['schemas']['RunParameters'];
export type RunPlan = components['schemas']['RunPlan'];
export type RunRecord = components['schemas']['RunRecord'];
export type RunReference = components['schemas']['RunReference'];
export type RunSource = components['schemas']['RunSource'];
export type RunStarted = components['schemas']['RunStarted'];
export type RunState = components['schemas']['RunState'];
export type RunStatus = components['schemas']['RunStatus'];
export type RunSummary = components['schemas']['RunSummary'];
export type RunTransfer = components['schemas']['RunTransfer'];
export type RunningProcess = components['schemas']['RunningProcess'];
export type RunningStep = components['schemas']['RunningStep'];
export type ScratchFiles = components['schemas']['ScratchFiles'];
export type SecretsConfig = components['schemas']['SecretsConfig'];
export type ServiceTarget = components['schemas']['ServiceTarget'];
export type SessionRole = components['schemas']['SessionRole'];
export type SetAliasRequest = components['schemas']['SetAliasRequest'];
export type SetAliasResponse = components['schemas']['SetAliasResponse'];
export type SetMaintenanceRequest = components['schemas']['SetMaintenanceRequest'];
export type SetMaintenanceResponse = components['schemas']['SetMaintenanceResponse'];
export type SetPoolRequest = components['schemas']['SetPoolRequest'];
export type SetPoolResponse = components['schemas']['SetPoolResponse'];
export type SetRoleRequest = components['schemas']['SetRoleRequest'];
export type SetRoleResponse = components['schemas']['SetRoleResponse'];
export type ShownArtifact = components['schemas']['ShownArtifact'];
export type SignDownloadRequest = components['schemas']['SignDownloadRequest'];
export type SignDownloadResponse = components['schemas']['SignDownloadResponse'];
export type SignUploadRequest = components['schemas']['SignUploadRequest'];
export type SignUploadResponse = components['schemas']['SignUploadResponse'];
export type SourceBuild = components['schemas']['SourceBuild'];
export type SourceFile = components['schemas']['SourceFile'];
export type StaleRun = components['schemas']['StaleRun'];
export type StartBrowserLoginRequest = components['schemas']['StartBrowserLoginRequest'];
export type StartBrowserLoginResponse = components['schemas']['StartBrowserLoginResponse'];
export type StartDeviceLoginRequest = components['schemas']['StartDeviceLoginRequest'];
export type StartDeviceLoginResponse = components['schemas']['StartDeviceLoginResponse'];
export type StartPipelineRequest = components['schemas']['StartPipelineRequest'];
export type StartPipelineResponse = components['schemas']['StartPipelineResponse'];
export type StateChecksum = components['schemas']['StateChecksum'];
export type StepAction = components['schemas']['StepAction'];
export type StepAdoption = components['schemas']['StepAdoption'];
export type StepChange = components['schemas']['StepChange'];
export type StepDifference = components['schemas']['StepDifference'];
export type StepEnvironment = components['schemas']['StepEnvironment'];
export type StepFailure = components['schemas']['StepFailure'];
export type StepKind = components['schemas']['StepKind'];
export type StepMetadata = components['schemas']['StepMetadata'];
export type StepProgress = components['schemas']['StepProgress'];
export type StepSetting = components['schemas']['StepSetting'];
export type StepWarning = components['schemas']['StepWarning'];
export type StoreConfig = components['schemas']['StoreConfig'];
export type SubmitRunRequest = components['schemas']['SubmitRunRequest'];
export type SubmitRunResponse = components['schemas']['SubmitRunResponse'];
export type Submitter = components['schemas']['Submitter'];
export type TimelineRow = components['schemas']['TimelineRow'];
export type TokenSummary = components['schemas']['TokenSummary'];
export type TrackerConfig = components['schemas']['TrackerConfig'];
export type TransferLeadershipRequest = components['schemas']['TransferLeadershipRequest'];
export type TransferLeadershipResponse = components['schemas']['TransferLeadershipResponse'];
export type TransferredSteps = components['schemas']['TransferredSteps'];
export type TreeRef = components['schemas']['TreeRef'];
export type TriggerKind = components['schemas']['TriggerKind'];
export type UncomparedLog = components['schemas']['UncomparedLog'];
export type UnlistedDeliveries = components['schemas']['UnlistedDeliveries'];
export type UnstoredFile = components['schemas']['UnstoredFile'];
export type UnstoredFiles = components['schemas']['UnstoredFiles'];
export type UpdateBackfillRequest = components['schemas']['UpdateBackfillRequest'];
export type UpdateBackfillResponse = components['schemas']['UpdateBackfillResponse'];
export type UpdateNamespaceRequest = components['schemas']['UpdateNamespaceRequest'];
export type UpdateNamespaceResponse = components['schemas']['UpdateNamespaceResponse'];
export type WatchRunRequest = components['schemas']['WatchRunRequest'];
export type WatchRunResponse = components['schemas']['WatchRunResponse'];
export type WorkerExclusion = components['schemas']['WorkerExclusion'];
export type WorkerStatus = components['schemas']['WorkerStatus'];
export type WorkerSummary = components['schemas']['WorkerSummary'];
export type WorkerTotals = components['schemas']['WorkerTotals'];
export type $defs = Record<string, never>;
export type operations = Record<string, never>;
