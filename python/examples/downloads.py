"""Downloads wait rather than compute, so four run at once on any machine: `downloads.py URL...`"""

import sys
from urllib.request import urlopen

from allhands import Parallel, delayed


def download(url):
    with urlopen(url) as response:
        return response.read()


urls = sys.argv[1:] or sys.exit("usage: downloads.py URL...")
pages = Parallel(n_jobs=4, prefer="threads")(delayed(download)(url) for url in urls)
for url, page in zip(urls, pages, strict=True):
    print(f"{url}: {len(page)} bytes")
