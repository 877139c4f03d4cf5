import { Pause, Play } from "lucide-react";
import { memo, useState } from "react";

import { EVENTS_MAX, useFeed } from "../../api/feed";
import type { FeedEvent } from "../../api/types";
import { Choice, matches, Search, useFilters } from "../../components/filters";
import { Card } from "../../components/Page";
import { Empty, Loaded } from "../../components/states";
import { Tags, type Tone } from "../../components/values";
import { clock, dateTime } from "../../format";

// prettier-ignore
const KINDS = [
  "exec", "process", "file", "net", "secret", "port", "sync", "mcp", "agent", "alert", "note",
];

const SOURCES: Partial<Record<string, string>> = {
  node: "The node saw this. Nothing in the sandbox can forge it.",
  guest: "The guest reported this. Root in the sandbox can forge or hide it.",
  agent: "A program in the sandbox sent this as telemetry.",
  client: "A client reported this.",
};

export function Timeline({ id }: { id: string }) {
  const filters = useFilters("kind", "q");
  const [isPaused, setIsPaused] = useState(false);
  const { events, error = null } = useFeed(id, filters.values.kind ?? "", isPaused);
  const controls = (
    <div className="toolbar">
      <Search filters={filters} name="q" hint="Filter events" />
      <Choice filters={filters} name="kind" any="All kinds" options={KINDS} format={String} />
      <button onClick={() => setIsPaused(!isPaused)}>
        {isPaused ? <Play /> : <Pause />} {isPaused ? "Follow" : "Hold"}
      </button>
    </div>
  );
  return (
    <Card title="Timeline" aside={controls}>
      <Loaded query={{ data: events, error }}>
        {(events) => {
          const shown = events.filter((it) => matches(filters.values.q, it.name, it.summary));
          return (
            <>
              {shown.length === 0 && (
                <Empty title={filters.isEmpty ? "No events yet" : "No events match"} />
              )}
              <ol className="timeline">
                {shown.toReversed().map((event) => (
                  <Entry key={event.sequence ?? `at ${event.unix_ms}`} event={event} />
                ))}
              </ol>
              {events.length >= EVENTS_MAX && (
                <div className="pager">
                  <span>
                    Only the newest {EVENTS_MAX} events are loaded. <code>tow events</code> prints
                    all.
                  </span>
                </div>
              )}
            </>
          );
        }}
      </Loaded>
    </Card>
  );
}

function toneOf({ name, source, attributes }: FeedEvent): Tone {
  // A program chooses the attributes of its own telemetry.
  if (source === "agent") return "neutral";
  const decision = attributes["towline.decision"];
  if (decision === "denied" || name === "policy.alert") return "bad";
  if (decision === "held" || name === "events.dropped" || attributes["process.exit.code"])
    return "warn";
  if (decision === "allowed") return "good";
  return name.startsWith("exec.") ? "info" : "neutral";
}

const Entry = memo(function Entry({ event }: { event: FeedEvent }) {
  const [isOpen, setIsOpen] = useState(false);
  return (
    <li>
      <details onToggle={({ currentTarget }) => setIsOpen(currentTarget.open)}>
        <summary>
          <time title={dateTime(event.unix_ms)}>{clock(event.unix_ms)}</time>
          <span className={`status ${toneOf(event)}`}>{event.name}</span>
          <code className="clip">{event.summary}</code>
          <span className={`source ${event.source}`} title={SOURCES[event.source]}>
            {event.source}
          </span>
        </summary>
        {isOpen && (
          <div className="attributes">
            <dl>
              {Object.entries(event.attributes).map(([name, value]) => (
                <div key={name}>
                  <dt>{name}</dt>
                  <dd>{Array.isArray(value) ? <Tags tags={value} /> : String(value)}</dd>
                </div>
              ))}
            </dl>
            <p className="muted">{SOURCES[event.source]}</p>
          </div>
        )}
      </details>
    </li>
  );
});
