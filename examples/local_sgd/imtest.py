"""imagenet.py under the name that the original README uses."""

import sys

from vision import main

if __name__ == "__main__":
    main(sys.argv[1:], script="imtest.py")
