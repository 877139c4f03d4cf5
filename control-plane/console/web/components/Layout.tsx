import { Keyboard, LogOut, Moon, Sun } from "lucide-react";
import { type ReactNode, useEffect, useRef, useState } from "react";
import { Link, useLocation } from "wouter";

import { useChange } from "../api/cache";
import { api, token } from "../api/client";
import { useSession } from "../api/login";
import { useApprovals, useHealth } from "../api/queries";
import { useWatch } from "../api/stream";
import { count, label } from "../format";
import icon from "../icon.svg";
import { SECTIONS } from "../sections";
import { toggleTheme, useTheme } from "../theme";
import { Boundary } from "./Boundary";
import { ShortcutsDialog, useShortcuts } from "./Shortcuts";
import { Problem } from "./states";

const APPROVALS_INTERVAL = 5000;

export function Layout({ children }: { children: ReactNode }) {
  const [location] = useLocation();
  const connection = useWatch();
  const [showsHelp, setShowsHelp] = useState(false);
  useShortcuts(setShowsHelp);

  // The focus follows navigation, as it does between documents.
  const main = useRef<HTMLElement>(null);
  const shown = useRef(location);
  useEffect(() => {
    if (shown.current === location) return;
    shown.current = location;
    main.current?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [location]);

  return (
    <div className="layout">
      <a className="skip" href="#main">
        Skip to content
      </a>
      <header className="sidebar">
        <div className="brand">
          <img src={icon} alt="" width={24} height={24} />
          Towline
          <span className={`connection ${connection}`} role="status" aria-label="Updates">
            {label(connection)}
          </span>
        </div>
        <Navigation location={location} />
        <Account onHelp={() => setShowsHelp(true)} />
      </header>
      <main id="main" ref={main} tabIndex={-1}>
        <Boundary key={location}>{children}</Boundary>
      </main>
      {showsHelp && <ShortcutsDialog onClose={() => setShowsHelp(false)} />}
    </div>
  );
}

function Navigation({ location }: { location: string }) {
  const { isOperator } = useSession();
  const current = `/${location.split("/")[1] ?? ""}`;
  return (
    <nav aria-label="Sections">
      {SECTIONS.map(({ group, pages }) => (
        <div key={group} className="group">
          {group && <div className="group-name">{group}</div>}
          {pages
            .filter((page) => isOperator || !page.isForOperators)
            .map(({ path, name, Icon }) => (
              <Link key={path} href={path} aria-current={path === current ? "page" : undefined}>
                <Icon />
                {name}
                {path === "/" && <ProblemCount />}
                {path === "/approvals" && <Waiting />}
              </Link>
            ))}
        </div>
      ))}
    </nav>
  );
}

function ProblemCount() {
  const health = useHealth().data;
  if (!health?.problems.length) return null;
  const isCritical = health.problems.some((problem) => problem.severity === "critical");
  return (
    <span className={`badge ${isCritical ? "bad" : "warn"}`}>
      {count(health.problems.length + health.omitted_problems)}
    </span>
  );
}

/** The number of the user's connections that wait for approval. */
function Waiting() {
  const waiting = useApprovals(false, APPROVALS_INTERVAL).data?.items.length;
  return waiting ? <span className="badge warn">{waiting}</span> : null;
}

function Account({ onHelp }: { onHelp: () => void }) {
  const session = useSession();
  const isDark = useTheme() === "dark";
  const end = useChange(() => api.DELETE("/api/v1/session"));
  const signOut = () => end.mutate(undefined, { onSuccess: () => token.set(null) });
  return (
    <div className="account">
      <Problem error={end.error} />
      <div className="who">
        <strong>{session.user}</strong>
        <span className="muted">
          {session.isOperator ? "Operator" : `Project ${session.project}`} · v{session.version}
        </span>
      </div>
      <div className="tools">
        <Tool name={isDark ? "Use the light theme" : "Use the dark theme"} onClick={toggleTheme}>
          {isDark ? <Sun /> : <Moon />}
        </Tool>
        <Tool name="Keyboard shortcuts" onClick={onHelp}>
          <Keyboard />
        </Tool>
        <Tool name="Sign out" onClick={signOut}>
          <LogOut />
        </Tool>
      </div>
    </div>
  );
}

function Tool(props: { name: string; onClick: () => void; children: ReactNode }) {
  return (
    <button className="icon" aria-label={props.name} title={props.name} onClick={props.onClick}>
      {props.children}
    </button>
  );
}
