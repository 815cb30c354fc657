"""Lay out one set of labelled images in the forms in which public data sets are published."""

import io
import json
from collections import Counter
from dataclasses import dataclass

import numpy as np
from PIL import Image

LONG_NAMES = {"train": "Training", "val": "valid", "test": "Testing"}


@dataclass(frozen=True)
class Picture:
    """An encoded image with its class, split, and boxes as (category, left, top, width, height)."""

    content: bytes
    label: str
    split: str
    boxes: tuple = ()
    size: tuple[int, int] = (80, 64)


def encode_png(pixels):
    buffer = io.BytesIO()
    Image.fromarray(pixels.astype(np.uint8)).save(buffer, "PNG")
    return buffer.getvalue()


def make_noise(seed):
    return encode_png(np.random.default_rng(seed).integers(0, 255, (64, 80)))


MASK = encode_png(255 * np.tri(64, 80))


def make_pictures():
    """Return 36 pictures. Most have a lung, half have a nodule, and a few have no box."""
    pictures = []
    for split, count in (("test", 4), ("train", 12), ("val", 2)):
        for label in ("benign", "malignant"):
            for k in range(count):
                boxes = [("lung", 3 + k, 5, 40, 50)]
                if label == "malignant":
                    boxes.append(("nodule", 50, 20 + k, 8, 7))
                elif k == 1:
                    boxes = []
                pictures.append(Picture(make_noise(len(pictures)), label, split, tuple(boxes)))
    return pictures


def write_file(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)


def format_names(pictures, pattern):
    """Fill a pattern for each picture. `n` counts all pictures, and `k` restarts in each split."""
    counts = Counter()
    for n, picture in enumerate(pictures):
        counts[picture.split] += 1
        yield pattern.format(
            n=n, k=counts[picture.split], long=LONG_NAMES.get(picture.split), **vars(picture)
        )


def write_images(root, pictures, pattern, *masks):
    for picture, name in zip(pictures, format_names(pictures, pattern), strict=True):
        write_file(root / name, picture.content)
    for mask in masks:
        for name in format_names(pictures, mask):
            write_file(root / name, MASK)


def write_lines(root, pictures, file, line, header=""):
    texts = {}
    for name, text in zip(format_names(pictures, file), format_names(pictures, line), strict=True):
        texts[name] = f"{texts.get(name, header)}\r\n{text}"
    for name, text in texts.items():
        write_file(root / name, text)


def list_categories(pictures):
    return sorted({box[0] for picture in pictures for box in picture.boxes})


def write_coco(root, pictures, file, file_name, *, has_split=False, has_parent=False):
    """Write COCO files, in each of which the ids restart and the categories change places."""
    documents = {}
    names = zip(format_names(pictures, file), format_names(pictures, file_name), strict=True)
    for picture, (path, name) in zip(pictures, names, strict=True):
        if path not in documents:
            order = list_categories(pictures)[:: (-1) ** len(documents)]
            categories = [
                {"id": k, "name": n, "supercategory": "all"} for k, n in enumerate(order, 1)
            ]
            if has_parent:
                categories.insert(0, {"id": 0, "name": "all", "supercategory": "none"})
            documents[path] = {"images": [], "annotations": [], "categories": categories}
        document = documents[path]
        ids = {entry["name"]: entry["id"] for entry in document["categories"]}
        width, height = picture.size
        entry = {"id": len(document["images"]), "file_name": name, "width": width, "height": height}
        document["images"].append(entry | {"split": picture.split} if has_split else entry)
        document["annotations"] += [
            {"image_id": entry["id"], "category_id": ids[category], "bbox": bbox}
            for category, *bbox in picture.boxes
        ]
    for path, document in documents.items():
        write_file(root / path, json.dumps(document))


def write_voc(root, pictures, pattern, first_pixel=1):
    for picture, name in zip(pictures, format_names(pictures, pattern), strict=True):
        objects = "".join(
            f"<object><name>{category}</name><bndbox><xmin>{x + first_pixel}</xmin><ymin>"
            f"{y + first_pixel}</ymin><xmax>{x + w}</xmax><ymax>{y + h}</ymax></bndbox></object>"
            for category, x, y, w, h in picture.boxes
        )
        size = "<size><width>{}</width><height>{}</height></size>".format(*picture.size)
        write_file(root / name, f"<annotation>{size}{objects}</annotation>")


def write_yolo(root, pictures, pattern, *, writes_empty=True):
    categories = list_categories(pictures)
    for picture, name in zip(pictures, format_names(pictures, pattern), strict=True):
        lines = []
        for category, x, y, w, h in picture.boxes:
            shares = np.divide((x + w / 2, y + h / 2, w, h), picture.size * 2)
            lines.append(" ".join([str(categories.index(category)), *(f"{s:.6f}" for s in shares)]))
        if lines or writes_empty:
            write_file(root / name, "\n".join(lines))


def add_dirt(root):
    """Add the files that operating systems and authors leave in a download."""
    for folder in {file.parent for file in root.rglob("*.png")}:
        for name in (".DS_Store", "Thumbs.db", "._1.png"):
            write_file(folder / name, b"\0\5\x16\7")
    write_file(root / "__MACOSX/train/1.png", b"\0")
    write_file(root / "README.txt", "Please cite us.")
    write_file(root / "dataset-metadata.json", "{}")
    write_file(root / "preview.png", make_noise(999))


def clean_table(root, pictures):
    write_images(root, pictures, "{n}.png")
    write_lines(root, pictures, "labels.csv", "{n}.png,{label},{split}", "file,label,split")


def kaggle_with_nested_copy(root, pictures):
    write_images(root, pictures, "chest_xray/{split}/{label}/{n}.png")
    write_images(root, pictures, "chest_xray/chest_xray/{split}/{label}/{n}.png")


def long_split_names(root, pictures):
    write_images(root, pictures, "{long}/{label}/{k}.png")


def splits_inside_classes(root, pictures):
    write_images(root, pictures, "{label}/xray_{split}/{k}.png")


def busi(root, pictures):
    stem = "Dataset_BUSI_with_GT/{label}/{label} ({n})"
    write_images(root, pictures, f"{stem}.png", f"{stem}_mask.png", f"{stem}_mask_1.png")


def masks_named_after_structure(root, pictures):
    write_images(root, pictures, "{label}/case{n}.png", "{label}/case{n}_tumor.png")


def covid_radiography(root, pictures):
    write_images(root, pictures, "{label}/images/{n}.png", "{label}/masks/{n}.png")


def covid_qu_ex(root, pictures):
    names = ("images", "lung masks", "infection masks")
    write_images(root, pictures, *(f"{{long}}/{{label}}/{name}/{{k}}.png" for name in names))


def masks_apart(root, pictures):
    write_images(root, pictures, "images/{label}/{n}.png", "ground_truth/{label}/{n}.png")


def isic(root, pictures):
    write_images(root, pictures, "Data/ISIC_{n:07}.png", "Part1/ISIC_{n:07}_segmentation.png")
    write_lines(root, pictures, "labels.csv", "ISIC_{n:07},{label}", "image_id,label")


def competition(root, pictures):
    write_images(root, pictures, "train_images/{n:04}.png")
    write_lines(root, pictures, "train.csv", "{n},{label}", "id,label")
    write_file(root / "test_images/0001.png", make_noise(998))
    write_file(root / "sample_submission.csv", "id,label\n1,0")


def unlabelled_test_folder(root, pictures):
    write_images(root, pictures, "train/{label}/{n}.png")
    write_file(root / "test/1.png", make_noise(998))
    write_file(root / "test/unknown/2.png", make_noise(997))


def table_for_each_split(root, pictures):
    write_images(root, pictures, "{split}/{k}.png")
    write_lines(root, pictures, "{split}_labels.csv", "{k}.png,{label}", "filename,label")


def clean_coco(root, pictures):
    write_images(root, pictures, "{n}.png")
    write_coco(root, pictures, "coco.json", "{n}.png", has_split=True)


def coco_in_one_file(root, pictures):
    write_images(root, pictures, "images/{long}/{k}.png")
    write_coco(root, pictures, "annotations/instances.json", "{long}/{k}.png")


def roboflow_coco(root, pictures):
    write_images(root, pictures, "{long}/{k}.png")
    write_coco(root, pictures, "{long}/_annotations.coco.json", "{k}.png", has_parent=True)


def coco_2017(root, pictures):
    write_images(root, pictures, "coco/{split}2017/{k}.png")
    write_coco(root, pictures, "coco/annotations/instances_{split}2017.json", "{k}.png")


def voc_devkit(root, pictures):
    root /= "VOCdevkit/VOC2007"
    write_images(root, pictures, "JPEGImages/{n:06}.png", "SegmentationClass/{n:06}.png")
    write_voc(root, pictures, "Annotations/{n:06}.xml")
    write_lines(root, pictures, "ImageSets/Main/{split}.txt", "{n:06}")
    write_lines(root, pictures, "ImageSets/Main/lung_{split}.txt", "{n:06} -1")
    write_lines(root, pictures, "ImageSets/Segmentation/train.txt", "{n:06}")


def voc_beside_images(root, pictures):
    write_images(root, pictures, "{split}/{k}.png")
    write_voc(root, pictures, "{split}/{k}.xml")


def yolo_images_first(root, pictures):
    write_images(root, pictures, "images/{split}/{k}.png")
    write_yolo(root, pictures, "labels/{split}/{k}.txt", writes_empty=False)
    write_file(root / "data.yaml", f"names: {dict(enumerate(list_categories(pictures)))}")


def yolo_splits_first(root, pictures):
    write_images(root, pictures, "{long}/images/{k}_png.rf.5e.png")
    write_yolo(root, pictures, "{long}/labels/{k}_png.rf.5e.txt")
    write_file(root / "data.yaml", f"names: {list_categories(pictures)}")


def darknet(root, pictures):
    write_images(root, pictures, "obj/{n}.png")
    write_yolo(root, pictures, "obj/{n}.txt")
    write_lines(root, pictures, "{split}.txt", "/content/data/obj/{n}.png")
    write_file(root / "obj/classes.txt", "\n".join(list_categories(pictures)))


WITH_SPLITS = (
    kaggle_with_nested_copy,
    long_split_names,
    splits_inside_classes,
    covid_qu_ex,
    table_for_each_split,
)
WITHOUT_SPLITS = (
    busi,
    masks_named_after_structure,
    covid_radiography,
    masks_apart,
    isic,
    competition,
    unlabelled_test_folder,
)
WITH_BOXES = (
    coco_in_one_file,
    roboflow_coco,
    coco_2017,
    voc_devkit,
    voc_beside_images,
    yolo_images_first,
    yolo_splits_first,
    darknet,
)
