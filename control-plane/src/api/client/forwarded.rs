//! The calls that are one request to the core, and whose response is that request's answer.

/// Implements one method of the service for each row. A row has the messages of the call, the
/// method that sends it (`call` to the leader, or `read` to any member), its request to the core
/// and its answer.
macro_rules! forward {
    ($(
        $name:ident($request:ident) -> $response:ident:
            $send:ident($to_core:expr), $answer:pat => $value:expr;
    )*) => {$(
        // `async_trait` does not look into macros, so this is the signature that it would write.
        fn $name<'life0, 'async_trait>(
            &'life0 self,
            request: Request<v1::$request>,
        ) -> Pin<Box<dyn Future<Output = Reply<v1::$response>> + Send + 'async_trait>>
        where
            'life0: 'async_trait,
            Self: 'async_trait,
        {
            let to_core: fn(v1::$request) -> CoreRequest = $to_core;
            Box::pin(async move {
                let call = to_core(Clone::clone(request.get_ref()));
                expect!(self.$send(&request, call).await?, $answer => $value)
            })
        }
    )*};
}

macro_rules! forwarded_calls {
    () => {
        forward! {
            revoke_token(RevokeTokenRequest) -> RevokeTokenResponse:
                call(CoreRequest::RevokeToken), Answer::Done => v1::RevokeTokenResponse {};
            list_tokens(ListTokensRequest) -> ListTokensResponse:
                call(|_| CoreRequest::ListTokens),
                Answer::Tokens(tokens) => v1::ListTokensResponse { tokens };
            revoke_scoped_token(RevokeTokenRequest) -> RevokeTokenResponse:
                call(CoreRequest::RevokeScopedToken), Answer::Done => v1::RevokeTokenResponse {};
            list_scoped_tokens(ListScopedTokensRequest) -> ListScopedTokensResponse:
                read(|_| CoreRequest::ListScopedTokens),
                Answer::ScopedTokens(tokens) => v1::ListScopedTokensResponse { tokens };
            sleep_sandbox(SleepSandboxRequest) -> Sandbox:
                call(CoreRequest::SleepSandbox), Answer::Sandbox(sandbox) => *sandbox;
            wake_sandbox(WakeSandboxRequest) -> Sandbox:
                call(CoreRequest::WakeSandbox), Answer::Sandbox(sandbox) => *sandbox;
            plan_sandbox_change(ChangeSandboxRequest) -> ChangePlan:
                call(CoreRequest::PlanSandboxChange), Answer::ChangePlan(plan) => *plan;
            change_sandbox(ChangeSandboxRequest) -> Sandbox:
                call(CoreRequest::ChangeSandbox), Answer::Sandbox(sandbox) => *sandbox;
            stop_for_restart(RestartStepRequest) -> Sandbox:
                call(CoreRequest::StopForRestart), Answer::Sandbox(sandbox) => *sandbox;
            boot_sandbox(RestartStepRequest) -> Sandbox:
                call(CoreRequest::BootSandbox), Answer::Sandbox(sandbox) => *sandbox;
            set_idle_timeout(SetIdleTimeoutRequest) -> Sandbox:
                call(CoreRequest::SetIdleTimeout), Answer::Sandbox(sandbox) => *sandbox;
            delete_share(DeleteShareRequest) -> DeleteShareResponse:
                call(CoreRequest::DeleteShare), Answer::Done => v1::DeleteShareResponse {};
            delete_session(DeleteSessionRequest) -> DeleteSessionResponse:
                call(CoreRequest::DeleteSession), Answer::Done => v1::DeleteSessionResponse {};
            list_access(ListAccessRequest) -> ListAccessResponse:
                call(|_| CoreRequest::ListAccess),
                Answer::Access(access) => v1::ListAccessResponse { access };
            transfer_ownership(TransferOwnershipRequest) -> TransferOwnershipResponse:
                call(CoreRequest::TransferOwnership),
                Answer::Sandbox(_) | Answer::RunSet(_) => v1::TransferOwnershipResponse {};
            list_projects(ListProjectsRequest) -> ListProjectsResponse:
                read(|_| CoreRequest::ListProjects),
                Answer::Projects(projects) => v1::ListProjectsResponse { projects };
            get_own_project(GetOwnProjectRequest) -> Project:
                read(|_| CoreRequest::GetOwnProject), Answer::Project(project) => project;
            list_offers(ListOffersRequest) -> ListOffersResponse:
                call(CoreRequest::ListOffers),
                Answer::Offers(offers) => v1::ListOffersResponse { offers };
            set_quota(SetQuotaRequest) -> Project:
                call(CoreRequest::SetQuota), Answer::Project(project) => project;
            get_resource(ResourceId) -> Resource:
                call(CoreRequest::GetResource), Answer::Resource(resource) => *resource;
            delete_resource(DeleteResourceRequest) -> DeleteResourceResponse:
                call(CoreRequest::DeleteResource), Answer::Done => v1::DeleteResourceResponse {};
            get_sandbox(GetSandboxRequest) -> Sandbox:
                read(CoreRequest::GetSandbox), Answer::Sandbox(sandbox) => *sandbox;
            list_sandboxes(ListSandboxesRequest) -> ListSandboxesResponse:
                read(CoreRequest::ListSandboxes), Answer::Sandboxes(page) => page;
            review_images(ReviewImagesRequest) -> ReviewImagesResponse:
                call(CoreRequest::ReviewImages), Answer::ImageReview(review) => review;
            set_desired(SetDesiredRequest) -> Sandbox:
                call(CoreRequest::SetDesired), Answer::Sandbox(sandbox) => *sandbox;
            fork_sandbox(ForkSandboxRequest) -> ForkSandboxResponse:
                call(CoreRequest::ForkSandbox),
                Answer::Several(sandboxes) => v1::ForkSandboxResponse { sandboxes };
            rename_folder(RenameFolderRequest) -> RenameFolderResponse:
                call(CoreRequest::RenameFolder), Answer::Done => v1::RenameFolderResponse {};
            set_expiry(SetExpiryRequest) -> Sandbox:
                call(CoreRequest::SetExpiry), Answer::Sandbox(sandbox) => *sandbox;
            set_allowance(SetAllowanceRequest) -> Sandbox:
                call(CoreRequest::SetAllowance), Answer::Sandbox(sandbox) => *sandbox;
            resize_sandbox(ResizeSandboxRequest) -> Sandbox:
                call(CoreRequest::ResizeSandbox), Answer::Sandbox(sandbox) => *sandbox;
            get_run_set(GetRunSetRequest) -> RunSet:
                read(CoreRequest::GetRunSet), Answer::RunSet(set) => *set;
            list_run_sets(ListRunSetsRequest) -> ListRunSetsResponse:
                read(CoreRequest::ListRunSets), Answer::RunSets(page) => page;
            cancel_run_set(CancelRunSetRequest) -> RunSet:
                call(CoreRequest::CancelRunSet), Answer::RunSet(set) => *set;
            delete_run_set(DeleteRunSetRequest) -> RunSet:
                call(CoreRequest::DeleteRunSet), Answer::RunSet(set) => *set;
            put_image(PutImageRequest) -> Image:
                call(CoreRequest::PutImage), Answer::Image(image) => image;
            delete_image(DeleteImageRequest) -> DeleteImageResponse:
                call(CoreRequest::DeleteImage), Answer::Done => v1::DeleteImageResponse {};
            record_image_upload(RecordImageUploadRequest) -> RecordImageUploadResponse:
                call(CoreRequest::RecordImageUpload),
                Answer::Done => v1::RecordImageUploadResponse {};
            authorize_image_read(AuthorizeImageReadRequest) -> AuthorizeImageReadResponse:
                call(CoreRequest::AuthorizeImageRead),
                Answer::Done => v1::AuthorizeImageReadResponse {};
            set_attestations(SetAttestationsRequest) -> SetAttestationsResponse:
                call(|set| CoreRequest::SupplyChain(SupplyChainRequest::SetAttestations(set))),
                Answer::Done => v1::SetAttestationsResponse {};
            get_image_trust(GetImageTrustRequest) -> GetImageTrustResponse:
                call(|request| CoreRequest::SupplyChain(SupplyChainRequest::GetImage(request))),
                Answer::SupplyChain(SupplyChainAnswer::Image(image)) => *image;
            list_image_trust(ListImageTrustRequest) -> ListImageTrustResponse:
                call(|request| CoreRequest::SupplyChain(SupplyChainRequest::ListImages(request))),
                Answer::SupplyChain(SupplyChainAnswer::Images(page)) => page;
            get_scan_database(GetScanDatabaseRequest) -> ScanDatabaseStatus:
                call(|_| CoreRequest::SupplyChain(SupplyChainRequest::GetDatabase)),
                Answer::SupplyChain(SupplyChainAnswer::Database(status)) => status;
            set_database_refresh(SetDatabaseRefreshRequest) -> SetDatabaseRefreshResponse:
                call(|set| CoreRequest::SupplyChain(SupplyChainRequest::SetRefresh(set))),
                Answer::Done => v1::SetDatabaseRefreshResponse {};
            report_database_refresh(ReportDatabaseRefreshRequest) -> ReportDatabaseRefreshResponse:
                call(|report| CoreRequest::SupplyChain(SupplyChainRequest::ReportRefresh(report))),
                Answer::Done => v1::ReportDatabaseRefreshResponse {};
            list_nodes(ListNodesRequest) -> ListNodesResponse:
                read(|_| CoreRequest::ListNodes),
                Answer::Nodes(nodes) => v1::ListNodesResponse { nodes };
            drain_nodes(DrainNodesRequest) -> DrainNodesResponse:
                call(CoreRequest::DrainNodes), Answer::Done => v1::DrainNodesResponse {};
            explain_placement(ExplainPlacementRequest) -> ExplainPlacementResponse:
                call(CoreRequest::ExplainPlacement), Answer::Placement(explanation) => explanation;
            cordon_node(CordonNodeRequest) -> Node:
                call(CoreRequest::CordonNode), Answer::Node(node) => *node;
            label_node(LabelNodeRequest) -> Node:
                call(CoreRequest::LabelNode), Answer::Node(node) => *node;
            remove_node(RemoveNodeRequest) -> RemoveNodeResponse:
                call(CoreRequest::RemoveNode), Answer::Done => v1::RemoveNodeResponse {};
            declare_node_lost(DeclareNodeLostRequest) -> Node:
                call(CoreRequest::DeclareNodeLost), Answer::Node(node) => *node;
            create_checkpoint(CreateCheckpointRequest) -> Checkpoint:
                call(|request| CoreRequest::Storage(StorageRequest::CreateCheckpoint(request))),
                Answer::Storage(StorageAnswer::Checkpoint(checkpoint)) => *checkpoint;
            get_checkpoint(GetCheckpointRequest) -> Checkpoint:
                call(|request| CoreRequest::Storage(StorageRequest::GetCheckpoint(request))),
                Answer::Storage(StorageAnswer::Checkpoint(checkpoint)) => *checkpoint;
            list_checkpoints(ListCheckpointsRequest) -> ListCheckpointsResponse:
                call(|request| CoreRequest::Storage(StorageRequest::ListCheckpoints(request))),
                Answer::Storage(StorageAnswer::Checkpoints(page)) => page;
            delete_checkpoint(DeleteCheckpointRequest) -> DeleteCheckpointResponse:
                call(|request| CoreRequest::Storage(StorageRequest::DeleteCheckpoint(request))),
                Answer::Done => v1::DeleteCheckpointResponse {};
            restore_sandbox(RestoreSandboxRequest) -> Sandbox:
                call(|request| CoreRequest::Storage(StorageRequest::Restore(request))),
                Answer::Sandbox(sandbox) => *sandbox;
            move_sandbox(MoveSandboxRequest) -> Sandbox:
                call(|request| CoreRequest::Storage(StorageRequest::Move(request))),
                Answer::Sandbox(sandbox) => *sandbox;
            set_transit(SetTransitRequest) -> Sandbox:
                call(|request| CoreRequest::Storage(StorageRequest::SetTransit(request))),
                Answer::Sandbox(sandbox) => *sandbox;
            create_disk(CreateDiskRequest) -> Disk:
                call(|request| CoreRequest::Storage(StorageRequest::CreateDisk(request))),
                Answer::Storage(StorageAnswer::Disk(disk)) => disk;
            list_disks(ListDisksRequest) -> ListDisksResponse:
                call(|_| CoreRequest::Storage(StorageRequest::ListDisks)),
                Answer::Storage(StorageAnswer::Disks(disks)) => v1::ListDisksResponse { disks };
            delete_disk(DeleteDiskRequest) -> DeleteDiskResponse:
                call(|request| CoreRequest::Storage(StorageRequest::DeleteDisk(request))),
                Answer::Done => v1::DeleteDiskResponse {};
            report_checkpoint(ReportCheckpointRequest) -> ReportCheckpointResponse:
                call(|request| CoreRequest::Storage(StorageRequest::Report(request))),
                Answer::Done => v1::ReportCheckpointResponse {};
            configure_audit(ConfigureAuditRequest) -> ConfigureAuditResponse:
                call(CoreRequest::ConfigureAudit), Answer::Done => v1::ConfigureAuditResponse {};
            record_audit(AuditEvent) -> RecordAuditResponse:
                call(CoreRequest::RecordAudit), Answer::Done => v1::RecordAuditResponse {};
            list_members(ListMembersRequest) -> ListMembersResponse:
                call(|_| CoreRequest::ListMembers),
                Answer::Members(members) => v1::ListMembersResponse { members };
            change_member(ChangeMemberRequest) -> MemberRecord:
                call(CoreRequest::ChangeMember), Answer::Member(member) => member;
        }
    };
}
