// Shows what a message says. Everything in it stays text: nothing becomes markup or a link, and nothing is fetched.

import { h } from "./dom.js";
import { card, facts } from "./widgets.js";

/** Show a `Preview` of the server. `further` are more pairs of a name and a value. */
export function showPreview(preview, further = []) {
  return card("Content", "",
    facts([
      ["Subject", preview.subject],
      ["Author", preview.author],
      ...further,
      ["Attachments", preview.attachments.length > 0 && preview.attachments.map(name => h("div", name))],
    ]),
    h("pre.mail", { "aria-label": "Text" }, preview.text || "(no text)"),
    h("pre.mail.dim", { "aria-label": "Header" }, preview.header),
    preview.is_cut && h("footer", "The message has more text or parts than are shown here."));
}
