import { ChevronRight } from "lucide-react";
import { type ReactNode, useEffect, useId } from "react";
import { Link } from "wouter";

interface PageProps {
  title: string;
  /** The list that the page belongs to. */
  parent?: { name: string; path: string };
  status?: ReactNode;
  description?: ReactNode;
  actions?: ReactNode;
  children: ReactNode;
}

export function Page({ title, parent, status, description, actions, children }: PageProps) {
  useEffect(() => {
    document.title = `${title} · Towline`;
  }, [title]);
  return (
    <div className="page">
      <div className="page-head">
        <div className="page-title">
          {parent && (
            <>
              <Link href={parent.path}>{parent.name}</Link>
              <ChevronRight />
            </>
          )}
          <h1>{title}</h1>
          {status}
        </div>
        <div className="buttons">{actions}</div>
        {description && <p className="muted">{description}</p>}
      </div>
      {children}
    </div>
  );
}

export function Card(props: { title: string; aside?: ReactNode; children: ReactNode }) {
  const id = useId();
  return (
    <section className="card" aria-labelledby={id}>
      <div className="card-head">
        <h2 id={id}>{props.title}</h2>
        {props.aside}
      </div>
      {props.children}
    </section>
  );
}

/** A list of named values, without the empty ones. */
export function Facts({ facts }: { facts: Record<string, ReactNode> }) {
  return (
    <dl className="facts">
      {Object.entries(facts).map(
        ([name, value]) =>
          Boolean(value) && (
            <div key={name}>
              <dt>{name}</dt>
              <dd>{value}</dd>
            </div>
          ),
      )}
    </dl>
  );
}
