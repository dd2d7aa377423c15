/** Starts the web UI, or says why it cannot start. This file needs no library. */

import("./shell/app.js").catch(async (error) => {
  const library = await fetch("/static/vendor/preact/preact.js").catch(() => null);
  const missing = library?.status === 404;
  document.getElementById(missing ? "no-libraries" : "not-loaded")?.removeAttribute("hidden");
  if (!missing) throw error;
});
