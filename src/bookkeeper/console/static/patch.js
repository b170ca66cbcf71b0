// Replaces a view with newer content without disturbing its reader. A card that is in use stays as it is, and is marked
// as paused. The focus, the scroll positions and the place of the card under the pointer are kept.

import { clock } from "./dom.js";

const cardsIn = (element) => [...(element.matches(".card") ? [element] : element.querySelectorAll(".card"))];
const twin = (card, content) => cardsIn(content).find((each) => each.dataset.key === card.dataset.key);

// What identifies a card's rows: the position of a record, or the first cell of any other row.
function rowsOf(card) {
  const cells = card.querySelectorAll(".compact td:not(.rest), .list td:first-child, .record > .row");
  return [...cells].map((cell) => cell.textContent).join("\n");
}

function isInUse(card, newer) {
  const selection = getSelection();
  const isSelected = !selection.isCollapsed && selection.containsNode(card, true);
  const isTyping = [...card.querySelectorAll("input:focus")].some((input) => input.value !== input.defaultValue);
  if (isSelected || isTyping || card.querySelector("details[open], :active")) return true;
  const isPointedAt = card.querySelector(":is(tbody, .record):hover, :is(tbody, .record) :focus-visible");
  return Boolean(isPointedAt) && rowsOf(card) !== rowsOf(newer);
}

// Moving an element would end its selection, hover and focus, so the others are replaced around the held ones.
function replaceAround(old, content, held) {
  const kept = (child) => [...old.children].find((each) => held.some((card) => each.contains(card) && twin(card, child)));
  const pairs = [...content.children].map((child) => [child, kept(child)]);
  for (const child of [...old.children]) if (!pairs.some(([, each]) => each === child)) child.remove();
  let previous = null;
  for (const [child, existing] of pairs) {
    if (existing && !held.includes(existing)) replaceAround(existing, child, held);
    if (!existing) old.insertBefore(child, previous ? previous.nextSibling : old.firstChild);
    previous = existing ?? child;
  }
}

// Return a function that gives the focus to the successor of the element that has it now.
export function rememberFocus(root) {
  const focused = document.activeElement;
  const card = focused.closest(".card");
  const [start, end] = [focused.selectionStart, focused.selectionEnd];
  const controls = (scope) => [...(scope?.querySelectorAll("a, summary, input, select, button") ?? [])];
  const index = controls(card ?? root).indexOf(focused);
  return () => {
    if (index < 0 || focused.isConnected) return;
    const candidates = controls(card ? twin(card, root) : root);
    const successor = candidates.find((each) => focused.dataset.key && each.dataset.key === focused.dataset.key) ?? candidates[index];
    successor?.focus({ preventScroll: true });
    if (start != null) successor?.setSelectionRange?.(start, end);
  };
}

// `content` is an element whose children replace those of `view`, which were rendered at `renderedAt`.
export function patch(view, content, renderedAt) {
  const held = cardsIn(view).filter((card) => twin(card, content) && isInUse(card, twin(card, content)));
  const boxes = (card) => [...card.querySelectorAll(".scroll, .value")];
  const offsets = cardsIn(view).map((card) => [card, boxes(card).map((box) => [box.scrollLeft, box.scrollTop])]);
  const pointed = view.querySelector(".card:hover");
  const top = pointed?.getBoundingClientRect().top;
  for (const card of held) card.dataset.paused ??= `Paused at ${clock(renderedAt)} while in use`;
  replaceAround(view, content, held);
  for (const [card, positions] of offsets) {
    const newer = twin(card, view);
    if (newer) boxes(newer).forEach((box, index) => box.scrollTo(...(positions[index] ?? [0, 0])));
  }
  const anchor = pointed && twin(pointed, view);
  if (anchor) scrollBy(0, anchor.getBoundingClientRect().top - top);
}
