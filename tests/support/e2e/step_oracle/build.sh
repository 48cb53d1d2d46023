#!/bin/sh
# Writes the directory $tree, as a build does. The pauses are longer than a tick of the kernel's clock.

mkdir -p "${tree:?}/empty" "$tree/eu/nginx" "$tree/us/nginx"
cd "$tree" || exit
printf '#!/bin/sh\necho runs\n' >program
chmod 755 program
ln program alias
for region in eu us; do
  sleep 0.02
  echo "bundle=$region" >$region/nginx/app.conf
done
echo key >private
chmod 600 private
ln -s program relative
ln -s /bin/sh absolute
ln -s eu/nginx/../../program winding
sleep 0.02
