// Replays a run from the data that pages/replay.py describes. Times are steps of the slider.
"use strict";

const WIDTH = 440;
const HEIGHT = 330;
const MAX_LABELLED_TWINS = 16;
const TRAIL_STEPS = 10; // a used link stays lit, because most messages are too fast to see
const STEPS_PER_SECOND = 45;
const SLOW_MOTION = 0.3; // while messages are on their way
const CLOUD_SHAPE = "M-17 13a11 11 0 0 1-2-21.8a15 15 0 0 1 28.5-3a12.5 12.5 0 1 1 7.5 24.8z";

function addShape(parent, tag, attributes = {}, text = "") {
  const shape = document.createElementNS(parent.namespaceURI, tag);
  for (const [name, value] of Object.entries(attributes)) shape.setAttribute(name, value);
  shape.textContent = text;
  return parent.appendChild(shape);
}

function findValue(changes, step) {
  return changes.findLast(([at]) => at <= step)?.[1];
}

// Returns the [x, y] of each node in the picture. The cloud gets a column of its own.
function placeNodes(data, isLabelled) {
  const margin = isLabelled ? 54 : 36;
  const left = data.cloud === null ? 92 : 124;
  const isLevel = data.nodes.every((node, index) => index === data.cloud || !node.place[1]);
  return data.nodes.map(({ place: [x, y] }, index) => {
    if (index === data.cloud) return [40, 54];
    return [left + 256 * x, margin + (HEIGHT - 2 * margin) * (isLevel ? 0.5 : y)];
  });
}

// Returns the largest radius at which no two nodes touch.
function chooseRadius(points, isLabelled) {
  if (!isLabelled) return Math.max(2, Math.min(10, 340 / points.length));
  const distances = points.flatMap(([x, y], index) =>
    points.slice(index + 1).map(([otherX, otherY]) => Math.hypot(x - otherX, y - otherY)));
  return Math.max(10, Math.min(19, Math.min(...distances) / 3.6));
}

class Network {
  constructor(svg, data) {
    this.data = data;
    this.isLabelled = data.sites <= MAX_LABELLED_TWINS;
    this.points = placeNodes(data, this.isLabelled);
    this.radius = chooseRadius(this.points, this.isLabelled);
    svg.setAttribute("viewBox", `0 0 ${WIDTH} ${HEIGHT}`);
    svg.classList.toggle("crowded", !this.isLabelled);
    svg.classList.toggle("tight", this.radius < 17);
    for (const [from, to] of data.links) {
      const kind = to === data.cloud ? "link uplink" : "link";
      this.addLine(svg, from, to, 1, { class: kind });
    }
    this.traffic = addShape(svg, "g");
    this.shapes = data.nodes.map((node, index) => this.addNode(svg, node, index));
  }

  // Returns the point at a share of the way between the rims of two nodes.
  findPoint(from, to, share) {
    const [x, y] = this.points[from];
    const dx = this.points[to][0] - x;
    const dy = this.points[to][1] - y;
    const rim = Math.min(0.4, this.radius / Math.hypot(dx, dy));
    const along = rim + share * (1 - 2 * rim);
    return [x + along * dx, y + along * dy];
  }

  addLine(parent, from, to, share, attributes) {
    const d = `M${this.findPoint(from, to, 0)}L${this.findPoint(from, to, share)}`;
    addShape(parent, "path", { d, ...attributes });
  }

  // Returns the attributes that put a node's name and condition on its outer side.
  placeLabels(index, r) {
    const { name, place: [x] } = this.data.nodes[index];
    const dy = this.points[index][1] - HEIGHT / 2;
    if (Math.abs(x - 0.5) > 0.4 && Math.abs(dy) < 70 && name.length < 8) {
      const side = Math.sign(x - 0.5);
      const style = `text-anchor: ${side > 0 ? "start" : "end"}`;
      return [{ x: side * (r + 7), style }, { x: side * 6, y: r + 11, style }];
    }
    const side = dy < -1 ? -1 : 1;
    return [{ y: side * (r + 12) }, { y: side * (r + 26) }];
  }

  addNode(svg, node, index) {
    const isCloud = index === this.data.cloud;
    const r = isCloud ? 19 : this.radius;
    const group = addShape(svg, "g", {
      class: isCloud ? "node cloud" : "node twin",
      transform: `translate(${this.points[index]})`,
      "data-name": node.name,
    });
    if (isCloud) addShape(group, "path", { class: "body", d: CLOUD_SHAPE });
    else addShape(group, "circle", { class: "body", r });
    const [namePlace, conditionPlace] = this.placeLabels(index, r);
    const name = node.name.length > 14 ? `${node.name.slice(0, 6)}…${node.name.slice(-7)}` : node.name;
    addShape(group, "text", { class: "name", ...namePlace }, name);
    return {
      group,
      ring: addShape(group, "circle", { class: "ring", r, pathLength: 1, transform: "rotate(-90)" }),
      count: addShape(group, "text", { class: "count" }),
      condition: addShape(group, "text", { class: "condition", ...conditionPlace }),
      title: addShape(group, "title"),
    };
  }

  drawNodes(step) {
    this.data.nodes.forEach((node, index) => {
      const shapes = this.shapes[index];
      const condition = findValue(node.conditions, step);
      const count = findValue(node.counts, step);
      const learnt = count === undefined ? "" : `, ${this.describeCounts([count])}`;
      const title = `${node.name}: ${condition}${learnt}`;
      if (title === shapes.title.textContent) return;
      const share = (count ?? 0) / this.data.sites;
      const role = node.isAttacker ? "attacker" : "";
      shapes.title.textContent = title;
      shapes.group.dataset.condition = condition;
      shapes.group.classList.toggle("unplanned", this.data.unplanned.includes(condition));
      shapes.group.style.setProperty("--share", `${100 * share}%`);
      shapes.ring.setAttribute("stroke-dasharray", `${share} 2`);
      shapes.count.textContent = count ?? "";
      shapes.condition.textContent = condition === "online" ? role : condition;
    });
  }

  drawTraffic(step) {
    this.traffic.replaceChildren();
    const sent = this.data.messages.filter(([, , start]) => start <= step);
    for (const [from, to, start] of sent) {
      if (step < start + this.data.linkSteps) this.addLine(this.traffic, from, to, 1, { class: "link" });
    }
    for (const message of sent) this.drawMessage(message, step);
    for (const [from, to, start, stop, label] of this.data.linkIncidents) {
      if (step < start || step >= stop) continue;
      const [x, y] = this.findPoint(from, to, 0.5);
      this.addLine(this.traffic, from, to, 1, { class: "disturbed" });
      addShape(this.traffic, "text", { class: "condition", x, y }, label);
    }
  }

  drawMessage([from, to, start, arrival], step) {
    const opacity = Math.min(1, 1 - (step - (arrival ?? start)) / TRAIL_STEPS);
    if (opacity <= 0) return;
    const isOnItsWay = arrival !== null && step < arrival;
    let share = arrival === null ? 0.6 : 1;
    if (isOnItsWay) share = (step - start) / (arrival - start);
    const [x, y] = this.findPoint(from, to, share);
    this.addLine(this.traffic, from, to, share, { class: "trail", opacity });
    if (arrival === null) addShape(this.traffic, "text", { class: "dropped", x, y }, "×");
    if (!isOnItsWay) return;
    const r = Math.max(1.5, this.radius / 3.4);
    const dot = addShape(this.traffic, "circle", { class: "message", cx: x, cy: y, r });
    addShape(dot, "title", {}, `${this.data.nodes[from].name} to ${this.data.nodes[to].name}`);
  }

  describeCounts(counts) {
    const range = [...new Set([Math.min(...counts), Math.max(...counts)])].join(" to ");
    return `learnt from ${this.data.isExact ? "" : "at least "}${range} of ${this.data.sites} sites`;
  }

  describe(step) {
    const counts = this.data.nodes.flatMap((node) => findValue(node.counts, step) ?? []);
    const phrases = [counts.length ? this.describeCounts(counts) : "nothing merged yet"];
    const conditions = this.data.nodes.map((node) => findValue(node.conditions, step));
    for (const condition of new Set(conditions)) {
      if (condition === "online") continue;
      const nodes = this.data.nodes.filter((_, index) => conditions[index] === condition);
      const who = nodes.length > 2 ? nodes.length : nodes.map((node) => node.name).join(", ");
      phrases.push(`${who} ${condition}`);
    }
    return phrases.join(" · ");
  }
}

function setUpPlayer(figure) {
  const data = JSON.parse(figure.dataset.replay);
  const network = new Network(figure.querySelector("svg"), data);
  const slider = figure.querySelector("input");
  const button = figure.querySelector("button");
  const lastStep = Number(slider.max);
  let frame = null;
  let isUntouched = true;

  function show(step) {
    const time = `${(data.seconds * step / lastStep).toFixed(data.seconds < 100 ? 2 : 0)} s`;
    const summary = network.describe(step);
    network.drawNodes(step);
    network.drawTraffic(step);
    slider.value = Math.floor(step);
    slider.setAttribute("aria-valuetext", `${time}: ${summary}`);
    figure.querySelector(".clock").textContent = time;
    figure.querySelector(".summary").textContent = summary;
  }

  function pause() {
    cancelAnimationFrame(frame);
    frame = null;
    isUntouched = false;
    button.textContent = "Play";
    show(slider.valueAsNumber);
  }

  function play(step, shownAt) {
    show(step);
    if (step === lastStep) return pause();
    const speed = STEPS_PER_SECOND * (network.traffic.querySelector(".message") ? SLOW_MOTION : 1);
    frame = requestAnimationFrame((now) => {
      // A hidden tab gets no frames, and should go on where it was.
      const seconds = Math.min(0.2, (now - (shownAt ?? now)) / 1000);
      play(Math.min(lastStep, step + speed * seconds), now);
    });
  }

  function start(step) {
    cancelAnimationFrame(frame);
    button.textContent = "Pause";
    play(step);
  }

  function toggle() {
    if (frame !== null) return pause();
    start(isUntouched ? 0 : slider.valueAsNumber % lastStep);
  }

  slider.addEventListener("input", pause);
  slider.addEventListener("keydown", (event) => {
    if (event.key !== " ") return;
    event.preventDefault(); // it would scroll the page
    toggle();
  });
  button.addEventListener("click", toggle);
  figure.querySelector(".restart").addEventListener("click", () => start(0));
  show(slider.valueAsNumber);
  figure.hidden = false;
}

addEventListener("DOMContentLoaded", () => setUpPlayer(document.querySelector(".replay")));
