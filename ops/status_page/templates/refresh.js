// Replaces the page's content in place, so that the keyboard's focus stays on its link.
async function refresh() {
  try {
    const address = location.origin + location.pathname + location.search;
    const response = await fetch(address, { signal: AbortSignal.timeout(30000) });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    const [before, after] = [document, page].map((each) => each.querySelector("main"));
    const focused = before.contains(document.activeElement) ? document.activeElement : null;
    const place = (link) => `${link.closest("article")?.id} ${link.dataset.place ?? link.getAttribute("href")}`;
    const next = [...after.querySelectorAll("a")].find((link) => focused && place(link) === place(focused));
    before.replaceWith(after);
    next?.focus({ preventScroll: true });
    document.title = page.title;
  } catch {
    const main = document.querySelector("main:not(.old)");
    const textContent = "The server does not answer, so this page is out of date.";
    main?.querySelector(".summary").after(Object.assign(document.createElement("p"), { role: "alert", textContent }));
    main?.classList.add("old");
  }
  setTimeout(refresh, 5000);
}
setTimeout(refresh, 5000);
