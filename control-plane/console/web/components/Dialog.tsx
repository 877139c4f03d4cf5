import { type ReactNode, useEffect, useId, useRef } from "react";

import { Problem } from "./states";

interface DialogProps {
  title: string;
  onClose: () => void;
  children: ReactNode;
}

/** A modal dialog. The browser traps the focus, and returns it when the dialog closes. */
export function Dialog({ title, onClose, children }: DialogProps) {
  const dialog = useRef<HTMLDialogElement>(null);
  const id = useId();
  useEffect(() => dialog.current?.showModal(), []);
  return (
    <dialog ref={dialog} aria-labelledby={id} onClose={onClose}>
      <h2 id={id}>{title}</h2>
      {children}
    </dialog>
  );
}

interface ConfirmProps extends DialogProps {
  verb: string;
  isDangerous?: boolean;
  change: {
    mutateAsync: (form: FormData) => Promise<unknown>;
    isPending: boolean;
    error: Error | null;
  };
}

/** A dialog that makes a change from its form's fields, and stays open if that fails. */
export function Confirm({ verb, isDangerous, change, children, ...dialog }: ConfirmProps) {
  const close = (element: Element) => element.closest("dialog")?.close();
  return (
    <Dialog {...dialog}>
      <form
        onSubmit={(event) => {
          event.preventDefault();
          const form = event.currentTarget;
          if (change.isPending) return;
          change.mutateAsync(new FormData(form)).then(
            () => close(form),
            () => undefined,
          );
        }}
      >
        {children}
        <Problem error={change.error} />
        <div className="buttons">
          <button type="button" onClick={(event) => close(event.currentTarget)}>
            Close
          </button>
          <button className={isDangerous ? "danger" : "primary"} aria-disabled={change.isPending}>
            {verb}
          </button>
        </div>
      </form>
    </Dialog>
  );
}

/** A dialog that reports the failure of a change that has no form. */
export function Failure(props: {
  title: string;
  change: { error: Error | null; reset: () => void };
}) {
  if (!props.change.error) return null;
  return (
    <Dialog title={props.title} onClose={props.change.reset}>
      <Problem error={props.change.error} />
      <form method="dialog" className="buttons">
        <button>Close</button>
      </form>
    </Dialog>
  );
}
