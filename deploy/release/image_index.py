#!/usr/bin/env python3
"""Combines images for several architectures into one OCI image layout, whose index lists all of them.

    image_index.py DIRECTORY TAG ARCHIVE...

Each archive is the output of `docker save`. Configurations and layers are copied unchanged, so the images keep their
IDs. Converting them with buildah or skopeo would drop the health check, which is an extension of Docker's.
"""

import hashlib
import json
import sys
import tarfile
from pathlib import Path

INDEX = "application/vnd.oci.image.index.v1+json"
MANIFEST = "application/vnd.oci.image.manifest.v1+json"
CONFIG = "application/vnd.oci.image.config.v1+json"
LAYER = "application/vnd.oci.image.layer.v1.tar"
GZIP_MAGIC = b"\x1f\x8b"


def add_blob(layout, media_type, content):
    """Stores the bytes in the layout, and returns their descriptor."""
    digest = hashlib.sha256(content).hexdigest()
    (layout / "blobs/sha256" / digest).write_bytes(content)
    return {"mediaType": media_type, "digest": f"sha256:{digest}", "size": len(content)}


def encode(media_type, **fields):
    return json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode()


def add_image(layout, path):
    """Stores the image of an archive in the layout, and returns the descriptor of its manifest."""
    with tarfile.open(path) as archive:
        [image] = json.load(archive.extractfile("manifest.json"))
        config = archive.extractfile(image["Config"]).read()
        layers = []
        for name in image["Layers"]:
            layer = archive.extractfile(name).read()
            # An engine that keeps its images in containerd saves compressed layers.
            layers.append(add_blob(layout, LAYER + "+gzip" if layer.startswith(GZIP_MAGIC) else LAYER, layer))

    manifest = encode(MANIFEST, config=add_blob(layout, CONFIG, config), layers=layers)
    platform = {key: json.loads(config)[key] for key in ("os", "architecture")}
    return add_blob(layout, MANIFEST, manifest) | {"platform": platform}


def main(directory, tag, *archives):
    layout = Path(directory)
    (layout / "blobs/sha256").mkdir(parents=True)
    (layout / "oci-layout").write_text(json.dumps({"imageLayoutVersion": "1.0.0"}))

    manifests = [add_image(layout, archive) for archive in archives]
    index = add_blob(layout, INDEX, encode(INDEX, manifests=manifests))
    index["annotations"] = {"org.opencontainers.image.ref.name": tag}
    (layout / "index.json").write_bytes(encode(INDEX, manifests=[index]))


if __name__ == "__main__":
    main(*sys.argv[1:])
