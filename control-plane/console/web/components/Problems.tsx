import { CircleCheck } from "lucide-react";
import { Link } from "wouter";

import type { Health } from "../api/types";
import { label, plural } from "../format";
import { paths } from "../paths";
import { Card } from "./Page";

/** The alert of a member without a leader. Such a member can report nothing but its health. */
export const NO_LEADER = "TowlineNoLeader";

export const hasNoLeader = (health: Health) =>
  health.problems.some((problem) => problem.alert === NO_LEADER);

export function Problems({ health: { problems, omitted_problems } }: { health: Health }) {
  if (problems.length === 0) {
    return (
      <section className="notice good" aria-label="Problems">
        <CircleCheck />
        No problems found.
      </section>
    );
  }
  return (
    <Card title="Problems">
      <ul className="items problems">
        {problems.map(({ alert, severity, node, summary, next_step }, index) => (
          <li key={index}>
            <span className={`badge ${severity === "critical" ? "bad" : "warn"}`}>
              {label(severity)}
            </span>
            <div>
              <strong>
                <Sentence text={summary} />
              </strong>
              <p className="muted">
                <Sentence text={next_step} />
              </p>
            </div>
            {node && (
              <Link href={paths.node(node)} aria-label={`Node ${node}`}>
                Node
              </Link>
            )}
            <a href={paths.runbook(alert)} aria-label={`Runbook for ${alert}`}>
              Runbook
            </a>
          </li>
        ))}
        {omitted_problems > 0 && (
          <li className="muted">And {plural(omitted_problems, "more problem")} of these kinds.</li>
        )}
      </ul>
    </Card>
  );
}

/** A text in which backticks enclose names and commands. */
function Sentence({ text }: { text: string }) {
  return text.split("`").map((part, index) => (index % 2 ? <code key={index}>{part}</code> : part));
}
