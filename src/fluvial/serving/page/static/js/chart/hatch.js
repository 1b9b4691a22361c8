// A hatched fill for early rows.

const SIZE = 6;

export function hatch(context, colour) {
  const ratio = devicePixelRatio || 1;
  const tile = document.createElement("canvas");
  tile.width = tile.height = SIZE * ratio;
  const draw = tile.getContext("2d");
  draw.scale(ratio, ratio);
  draw.strokeStyle = colour;
  draw.lineWidth = 1.2;
  draw.globalAlpha = 0.55;
  draw.beginPath();
  for (const shift of [-SIZE, 0, SIZE]) {
    draw.moveTo(shift - 1, SIZE + 1);
    draw.lineTo(shift + SIZE + 1, -1);
  }
  draw.stroke();
  return context.createPattern(tile, "repeat");
}
