# A program for `allhands run --tool greet`. Its first start writes a checkpoint, and never ends. A start that finds the checkpoint makes
# `result` from it, from a shared file, and from what the tool reads in the environment.
if [ ! -f checkpoints/at ]; then
    printf dropped >scratch
    mkdir -p checkpoints
    printf %s "$(date +%s%N)" >checkpoints/at
    exec sleep 86400
fi
echo "resumed from $(cat checkpoints/at)"
printf '%s %s %s' "$(cat checkpoints/at)" "$(cat input)" "$(greet)" >result
exit 7
