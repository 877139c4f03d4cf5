import type { Health } from "../api/types";
import { Page } from "../components/Page";
import { Problems } from "../components/Problems";
import { Quorum } from "./Members";

/** The overview while the member has no leader. It needs nothing but the health report. */
export function Outage({ health }: { health: Health }) {
  return (
    <Page title="Overview" description="The rest of the console returns when there is a leader.">
      <Problems health={health} />
      <Quorum health={health} />
    </Page>
  );
}
