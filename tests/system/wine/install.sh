#!/usr/bin/env bash
# Builds a Python for Windows with the packages of the tests, to be run under Wine: install.sh FOLDER, then FOLDER/python.
# Needs x86-64 Debian or Ubuntu, micromamba and uv, and root if Wine is missing. It takes 2.5 GB.
set -euo pipefail
folder=$(realpath -m "${1:?name a folder}")
cd "$(dirname "$0")/../../.."
version=$(cat .python-version)

if ! command -v micromamba >/dev/null; then
    echo "micromamba was not found: it fetches Python for Windows from conda-forge" >&2
    exit 2
fi
if ! command -v wine >/dev/null; then
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends wine wine64 >/dev/null
fi
rm -rf "$folder"
mkdir -p "$folder"

# torch's libraries need Microsoft's C++ runtime.
MAMBA_ROOT_PREFIX="$folder/mamba" micromamba create --yes --quiet --prefix "$folder/home" --platform win-64 \
    --override-channels --channel conda-forge "python=$version" vc14_runtime
# micromamba puts pure packages where Linux has them, and Wine would find that lib before Lib.
rm -rf "$folder/mamba" "$folder/home/lib" "$folder/home/bin"
# Wine 8 aborts in this module, and `platform` can do without it.
rm "$folder/home/DLLs/_wmi.pyd"

packages="$folder/home/Lib/site-packages"
uv pip install --quiet --system-certs --no-cache --python-version "$version" --python-platform x86_64-pc-windows-msvc \
    --only-binary :all: --target "$packages" --constraint constraints.txt --requirements pyproject.toml \
    scikit-learn matplotlib pytest pytest-xdist hypothesis greenlet simpy
# The library of safetensors needs a DLL that Wine 8 lacks, so its tests skip.
rm -rf "$packages"/{bin,safetensors*,torch/include,torch/lib/*.lib}
echo "Z:$PWD/src" > "$packages/offbeat.pth"
echo "import wine_copy" > "$packages/wine_copy.pth"
cat > "$packages/wine_copy.py" <<'END'
"""Wine 8 lacks CopyFile2, by which shutil copies."""
import _winapi, ctypes

def CopyFile2(source, target, flags, progress=None):
    if not ctypes.WinDLL("kernel32", use_last_error=True).CopyFileW(source, target, False):
        raise ctypes.WinError(ctypes.get_last_error())

_winapi.CopyFile2 = CopyFile2
END

cat > "$folder/python" <<'END'
#!/usr/bin/env bash
# Wine 8 lacks functions that numpy needs of the C library, and that torch's OpenMP needs to pin threads. With Microsoft's
# C library, an exception in Wine's own C++ runtime corrupts the heap. Its installers and its debugger would wait for a
# click. Python does not start under it if its output is a file.
here=$(dirname "$(realpath "$0")")
export WINEPREFIX="$here/prefix" WINEDEBUG=-all WINEPATH="Z:$here/home;Z:$here/home/Library/bin" KMP_AFFINITY=disabled
export WINEDLLOVERRIDES="ucrtbase,vcruntime140,vcruntime140_1,msvcp140,msvcp140_atomic_wait=n,b;mscoree,mshtml,winemenubuilder.exe,winedbg.exe="
export PYTHONPYCACHEPREFIX="Z:$here/bytecode" PYTHONDONTWRITEBYTECODE=
if [ -f /dev/stdout ] || [ -f /dev/stderr ]; then
    set -o pipefail
    wine "$here/home/python.exe" "$@" 2>&1 | cat
else
    exec wine "$here/home/python.exe" "$@"
fi
END
chmod +x "$folder/python"

export WINEPREFIX="$folder/prefix" WINEDEBUG=-all WINEDLLOVERRIDES="mscoree,mshtml,winemenubuilder.exe="
wineboot --init 2>/dev/null
wine winecfg -v win10
wineserver --wait
"$folder/python" -c "import sys, torch; print('torch', torch.__version__, 'on', sys.platform)" </dev/null
