
# Adds nodes, containers and settings. The words of `launch` can hold secrets, and go to no other process.
function __fish_weave_names
    set -l words (commandline -opc)
    set -l current (commandline -ct)
    not contains -- launch $words; and command weave completion fish -- $words "$current" 2>/dev/null
end
complete -c weave -n '__fish_weave_names | string length -q' -f -a '(__fish_weave_names)'
