"""The registry record of the image catalogue. Each autonomous site has its own, for a nearby mirror."""

from lucos.model.image_source import ImageSources
from lucos.registry.table import OnSplit, Table

IMAGE_SOURCES = Table("image-sources", ImageSources, on_split=OnSplit.COPY, backed_up=True)
